"""Transaction functions, with their reads and buffered writes."""
