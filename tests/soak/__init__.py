"""Long seeded runs. Each is a program with a target in tests/make/soak.mk, and the tests run samples of most."""
