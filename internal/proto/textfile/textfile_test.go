package textfile

import (
	"bytes"
	"encoding/binary"
	"io"
	"testing"
	"unicode/utf16"
)

func encodings(text string) map[string][]byte {
	encode := func(order binary.AppendByteOrder, s string) (b []byte) {
		for _, u := range utf16.Encode([]rune(s)) {
			b = order.AppendUint16(b, u)
		}
		return b
	}
	return map[string][]byte{
		"UTF-8": []byte(text), "UTF-8 with mark": []byte(byteOrderMark + text),
		"UTF-16LE": encode(binary.LittleEndian, text), "UTF-16LE with mark": encode(binary.LittleEndian, byteOrderMark+text),
		"UTF-16BE": encode(binary.BigEndian, text), "UTF-16BE with mark": encode(binary.BigEndian, byteOrderMark+text),
	}
}

func TestEveryEncodingIsRead(t *testing.T) {
	const first, second = "pass \u010a\u0a05\U0001f511 ", "next" // UTF-16 encodes two of these with the byte of a newline
	const text = first + "\r\n" + second + " \n"
	for name, raw := range encodings(text) {
		if got, _ := ReadAll(bytes.NewReader(raw), 100); string(got) != text {
			t.Errorf("%s: ReadAll = %q", name, got)
		}
		if got, _ := ReadAll(bytes.NewReader(raw), 12); len(got) != 13 {
			t.Errorf("%s: oversized input became %d bytes, want 13", name, len(got))
		}
		if got, _ := Value(raw, nil); got != first+"\r\n"+second {
			t.Errorf("%s: Value = %q", name, got)
		}
		stream, _ := NewReader(bytes.NewReader(raw))
		if got, _ := io.ReadAll(stream); string(got) != text {
			t.Errorf("%s: NewReader = %q", name, got)
		}
		lines := bytes.NewReader(raw)
		for _, want := range []string{first, second + " "} {
			if got, err := ReadLine(lines); got != want || err != nil {
				t.Errorf("%s: ReadLine = %q, %v; want %q", name, got, err, want)
			}
		}
		if _, err := ReadLine(lines); err != io.EOF {
			t.Errorf("%s: after the last line: %v", name, err)
		}
	}
}
