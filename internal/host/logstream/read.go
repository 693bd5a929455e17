package logstream

import (
	"bufio"
	"bytes"
	"io"
)

// ReadLine reads a whole line, and returns it without the newline and cut to the given number of bytes.
func ReadLine(in *bufio.Reader, limit int) (line []byte, err error) {
	for {
		part, err := in.ReadSlice('\n')
		part = bytes.TrimSuffix(part, []byte("\n"))
		line = append(line, part[:min(len(part), limit-len(line))]...)
		if err != bufio.ErrBufferFull {
			return line, err
		}
	}
}

// ReadRecord reads a record of the given size. It returns the first MaxRawMessage bytes, and discards
// the rest.
func ReadRecord(in io.Reader, size int64) ([]byte, error) {
	record := make([]byte, min(size, MaxRawMessage))
	if _, err := io.ReadFull(in, record); err != nil {
		return nil, err
	}
	_, err := io.CopyN(io.Discard, in, size-int64(len(record)))
	return record, err
}
