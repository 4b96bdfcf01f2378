"""Text is decoded strictly, in any division into chunks."""

from contextlib import closing

import pytest

from hpcdist.util import text_files
from hpcdist.util.text_files import TextFileError, TextReader


@pytest.fixture(params=[1, 7, 1000])
def saved(request, tmp_path, monkeypatch):
    monkeypatch.setattr(text_files, "CHUNK", request.param)

    def save(content):
        (tmp_path / "file").write_bytes(content)
        return tmp_path / "file"

    return save


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_mark_decides_the_encoding(saved, encoding):
    path = saved("\ufeffŁódź\r\nb\r\ufeff😀\n\nd\x1a".encode(encoding))
    with closing(TextReader(path, "cp1252")) as reader:
        assert [reader.read(), reader.read(3), *reader] == ["Łódź\n", "b\n😀\n", "\n", "d"]
        assert (reader.line, reader.encoding) == (5, encoding)


@pytest.mark.parametrize("encoding", ["utf-32", "utf-32-be", "utf-16-le", "cp1250", "iso8859-2"])
def test_a_named_encoding_is_read(saved, encoding):
    with closing(TextReader(saved("Łódź\r\nb".encode(encoding)), encoding)) as reader:
        assert [*reader] == ["Łódź\n", "b"]


@pytest.mark.parametrize("content", [b"", b"a", b"\n", b"\xef\xbb\xbf"])
def test_short_files_are_read(saved, content):
    assert text_files.read_text(saved(content)) == content.decode("utf-8-sig")


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("encoding", "bad"), [("utf-8", b"\xe9\n"), ("utf-8", b"\0"), ("utf-8", b"\xc3"), ("utf-16", b"\0\xdc")]
)
def test_other_bytes_are_refused_with_their_line(saved, end, encoding, bad):
    path = saved((f"é{end}" * 9).encode(encoding) + bad)
    with pytest.raises(TextFileError, match=rf"line 10: this is not {encoding.upper()}.* save the file as UTF-8"):
        text_files.read_text(path)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
def test_wide_encodings_without_a_known_mark_are_refused(saved, encoding):
    with pytest.raises(TextFileError, match=r"line 1: this is not UTF.* save the file as UTF-8"):
        text_files.read_text(saved("a = 1\n".encode(encoding)))


def test_a_long_line_is_refused(saved, monkeypatch):
    monkeypatch.setattr(text_files, "MAX_LINE", 1500)
    with pytest.raises(TextFileError, match="line 2: longer than the limit"):
        text_files.read_text(saved(b"a\n" + b"b" * 1501 + b"\n"))
