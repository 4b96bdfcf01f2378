"""The import of CSV-like tables and Parquet files. Start reading at `samples`."""
