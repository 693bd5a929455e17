// Package audit implements the audit log's hash chain: hashing entries, verifying the
// chain, and an export format that can be verified without the control plane.
//
// It reads only from the readers it is given.
package audit

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"muster.internal/api"
)

// Hash returns an entry's hash: SHA-256 over a format line and then each
// length-prefixed field. It covers the stored bytes of Detail, which are never
// re-encoded.
func Hash(e api.AuditEntry) string {
	h := sha256.New()
	h.Write([]byte("muster audit 1\n"))
	for _, f := range [][]byte{
		[]byte(e.PrevHash), encodeInt(e.Seq), encodeInt(e.At.UnixMicro()), []byte(e.Actor), []byte(e.Action), []byte(e.Subject), e.Detail,
	} {
		h.Write(encodeInt(int64(len(f))))
		h.Write(f)
	}
	return hex.EncodeToString(h.Sum(nil))
}

func encodeInt(n int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(n)) }

// VerifyNext advances v past the next entry, or marks the chain as broken there.
func VerifyNext(v *api.AuditVerdict, e api.AuditEntry) {
	want := v.VerifiedTo + 1
	switch {
	case e.Seq > want:
		v.Reason = fmt.Sprintf("entry %d is missing: found entry %d instead", want, e.Seq)
	case e.Seq < want:
		v.Reason = fmt.Sprintf("found entry %d where entry %d was expected", e.Seq, want)
	case e.PrevHash != v.Head:
		v.Reason = fmt.Sprintf("entry %d does not follow entry %d: one of them was modified", e.Seq, v.VerifiedTo)
	case Hash(e) != e.Hash:
		v.Reason = fmt.Sprintf("entry %d was modified: its hash does not match", e.Seq)
	default:
		v.VerifiedTo, v.Head = e.Seq, e.Hash
		return
	}
	v.OK, v.BrokenAt = false, want
}

// Line returns an entry in export format, including the trailing newline.
func Line(e api.AuditEntry) ([]byte, error) {
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	err := enc.Encode(e)
	return b.Bytes(), err
}

// A FileVerdict is the result of verifying an export.
type FileVerdict struct {
	api.AuditVerdict
	VerifiedFrom int64 `json:"verified_from,omitempty"` // the first verified entry
	BrokenLine   int   `json:"broken_line,omitempty"`   // line number in the file
}

// Known holds independently known facts about an export.
type Known struct {
	After int64  // the export starts after this sequence number
	Head  string // optional hash of an entry in the export, or of entry After
}

// maxLine limits the length of a line. An entry's detail is normally a few KiB.
const maxLine = 16 << 20

// VerifyFile verifies an export. It detects entries that were changed, reordered,
// inserted or removed before the last line. Truncation at a line boundary, or a chain
// rehashed to the end, is detected only with k.Head. An error means that the file could
// not be read.
func VerifyFile(r io.Reader, k Known) (FileVerdict, error) {
	v := FileVerdict{AuditVerdict: api.AuditVerdict{OK: true, VerifiedTo: k.After}}
	first, found := true, k.Head == ""
	for lines, n := bufio.NewReader(r), 1; v.OK; n++ {
		line, err := readLine(lines)
		if err == io.EOF {
			break
		}
		if err != nil {
			return v, err
		}
		e, err := parseLine(line)
		if err != nil {
			v.OK, v.BrokenAt, v.BrokenLine, v.Reason = false, v.VerifiedTo+1, n, fmt.Sprintf("line %d %v", n, err)
			break
		}
		if first && k.After > 0 && e.Seq == k.After+1 { // the preceding entry is not in the file, so trust PrevHash
			v.Head = e.PrevHash
			found = found || v.Head == k.Head
		}
		first = false
		if VerifyNext(&v.AuditVerdict, e); !v.OK {
			v.BrokenLine = n
			break
		}
		v.VerifiedFrom = k.After + 1
		found = found || v.Head == k.Head
	}
	switch {
	case !v.OK:
	case first:
		v.OK, v.BrokenAt, v.Reason = false, k.After+1, "the file has no entries"
	case !found:
		v.OK, v.Reason = false, fmt.Sprintf("no entry up to %d, the last, has the expected hash: the log was truncated or rewritten", v.VerifiedTo)
	}
	return v, nil
}

// readLine returns the next line, including its newline if it has one.
func readLine(r *bufio.Reader) (line []byte, err error) {
	for {
		part, err := r.ReadSlice('\n')
		line = append(line, part...)
		switch {
		case len(line) > maxLine:
			return nil, fmt.Errorf("not an audit export: a line is longer than %d bytes", maxLine)
		case err == io.EOF && len(line) > 0:
			return line, nil
		case !errors.Is(err, bufio.ErrBufferFull):
			return line, err
		}
	}
}

// parseLine decodes a line, which must match the export format byte for byte. Otherwise
// changes that the hash does not cover, such as an added field, would go unnoticed.
func parseLine(line []byte) (api.AuditEntry, error) {
	var e api.AuditEntry
	if !bytes.HasSuffix(line, []byte("\n")) {
		return e, errors.New("is truncated")
	}
	if err := json.Unmarshal(line, &e); err != nil {
		return e, fmt.Errorf("is not an audit entry: %w", err)
	}
	e.At = time.UnixMicro(e.At.UnixMicro()).UTC()
	if same, err := Line(e); err != nil || !bytes.Equal(same, line) {
		return e, errors.New("is not in canonical export format")
	}
	return e, nil
}
