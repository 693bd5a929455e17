package audit

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/checkpoint"
)

// An exportLine is a value that takes one line of JSON in an export. An export has a line for each
// entry, followed by a line with a signed checkpoint of the last entry. Consecutive exports can be
// concatenated.
type exportLine interface {
	api.AuditEntry | api.AuditCheckpoint
}

// Line returns an entry or checkpoint in export format, including the trailing newline.
func Line[T exportLine](v T) ([]byte, error) {
	var b bytes.Buffer
	err := WriteLine(&b, v)
	return b.Bytes(), err
}

// WriteLine writes an entry or checkpoint in export format.
func WriteLine[T exportLine](w io.Writer, v T) error {
	enc := json.NewEncoder(w)
	enc.SetEscapeHTML(false)
	return enc.Encode(v)
}

// A FileVerdict is the result of verifying an export.
type FileVerdict struct {
	api.AuditVerdict
	VerifiedFrom int64 `json:"verified_from,omitempty"` // the first verified entry
	BrokenLine   int   `json:"broken_line,omitempty"`   // line number in the file
	// SignedBy and SignedAt describe the checkpoint that ends the export, if there is one.
	SignedBy string    `json:"signed_by,omitempty"`
	SignedAt time.Time `json:"signed_at,omitzero"`
}

// Known holds what the caller knows about an export from other sources. Verification fails if the
// export contradicts it.
type Known struct {
	After  int64  // the export starts after this sequence number
	Head   string // optional hash of an entry in the export, or of entry After
	Signed bool   // the export ends with a checkpoint
	// PublicKey must have signed every checkpoint. If it is empty, each checkpoint is verified with the
	// key on its own line of the export, which shows only that the export was not damaged by accident.
	PublicKey string
	// Saved lists checkpoints that were saved earlier. Each must match an entry in the export, or entry After.
	Saved []checkpoint.Checkpoint
}

// maxLine limits the length of a line. An entry's detail is normally a few KiB.
const maxLine = 16 << 20

// VerifyFile verifies an export. It detects entries that were changed, reordered, inserted or
// removed. Two kinds of tampering are detected only with the help of k: cutting off whole lines at the
// end, and changing an entry and then recomputing all later hashes.
//
// An error means that the file could not be read.
func VerifyFile(r io.Reader, k Known) (FileVerdict, error) {
	return ReadFile(r, k, func(api.AuditEntry) {})
}

// ReadFile is like VerifyFile, and calls visit for each entry that continues the chain.
func ReadFile(r io.Reader, k Known, visit func(api.AuditEntry)) (FileVerdict, error) {
	v := &verifier{known: k, visit: visit, foundHead: k.Head == ""}
	v.OK, v.VerifiedTo = true, k.After
	for lines, n := bufio.NewReader(r), 1; ; n++ {
		line, err := readLine(lines)
		if err == io.EOF {
			v.finish()
			return v.FileVerdict, nil
		}
		if err != nil {
			return v.FileVerdict, err
		}
		if bytes.HasPrefix(line, []byte(`{"checkpoint":`)) {
			err = v.addCheckpoint(line)
		} else {
			err = v.addEntry(line)
		}
		if err != nil {
			v.fail(v.VerifiedTo+1, "line %d %v", n, err)
		}
		if !v.OK {
			v.BrokenLine = n
			return v.FileVerdict, nil
		}
	}
}

// A verifier checks the lines of an export one by one, and builds the verdict.
type verifier struct {
	FileVerdict
	known     Known
	visit     func(api.AuditEntry)
	started   bool // an entry or checkpoint has been read
	foundHead bool // the chain had the hash known.Head, or no such hash was given
}

// fail records the first fault. seq is 0 if no specific entry is at fault.
func (v *verifier) fail(seq int64, format string, args ...any) {
	if v.OK {
		v.OK, v.BrokenAt, v.Reason = false, seq, fmt.Sprintf(format, args...)
	}
}

// start sets the hash from which verification begins. It acts only on the file's first line. An export
// that starts in the middle of the log lacks entry known.After, so that entry's hash must come from the
// first line. The arguments are the number and hash of the entry that precedes the line.
func (v *verifier) start(seq int64, hash string) {
	if !v.started && seq > 0 && seq == v.known.After {
		v.Head = hash
		v.compareKnown()
	}
	v.started = true
}

// compareKnown compares the hash of the last verified entry with the expected hash and with the saved
// checkpoints.
func (v *verifier) compareKnown() {
	v.foundHead = v.foundHead || v.Head == v.known.Head
	for _, c := range v.known.Saved {
		if c.Seq == v.VerifiedTo && c.Hash != v.Head {
			v.fail(0, "entry %d differs from the checkpoint of %s: the log was rewritten, or restored from a backup",
				c.Seq, c.At.Format(time.RFC3339))
		}
	}
}

// addEntry verifies a line that holds an entry. It returns an error only if the line is malformed.
// A break in the chain is recorded in the verdict.
func (v *verifier) addEntry(line []byte) error {
	e, err := parseLine(line, "an audit entry", func(e *api.AuditEntry) {
		e.At = time.UnixMicro(e.At.UnixMicro()).UTC()
		e.SubjectName, e.ActorName = "", "" // the hash does not cover the names, so an export must not have them
	})
	if err != nil {
		return err
	}
	v.start(e.Seq-1, e.PrevHash)
	if !v.OK {
		return nil
	}
	v.SignedBy, v.SignedAt = "", time.Time{} // no earlier checkpoint covers this entry
	VerifyNext(&v.AuditVerdict, e)
	if v.OK {
		v.VerifiedFrom = v.known.After + 1
		v.compareKnown()
		v.visit(e)
	}
	return nil
}

// addCheckpoint verifies a line that holds a checkpoint. It returns an error only if the line is
// malformed. A bad signature or a mismatch with the chain is recorded in the verdict.
func (v *verifier) addCheckpoint(line []byte) error {
	signed, err := parseLine(line, "a checkpoint", func(*api.AuditCheckpoint) {})
	if err != nil {
		return err
	}
	key := cmp.Or(v.known.PublicKey, signed.PublicKey)
	c, err := OpenCheckpoint(signed.Checkpoint, key)
	if err != nil {
		v.fail(0, "%v", err)
		return nil
	}
	if signed.PublicKey != key || key == "" {
		v.fail(0, "%v", checkpoint.ErrSignature)
		return nil
	}

	v.start(c.Seq, c.Hash)
	switch {
	case c.Seq > v.VerifiedTo:
		v.fail(v.VerifiedTo+1, "entry %d is missing: the checkpoint is of entry %d", v.VerifiedTo+1, c.Seq)
	case c.Seq < v.VerifiedTo:
		v.fail(c.Seq+1, "entry %d was added: the checkpoint is of entry %d", c.Seq+1, c.Seq)
	case c.Hash != v.Head:
		v.fail(0, "entry %d differs from the checkpoint that follows it: the log was rewritten", c.Seq)
	}
	if v.OK {
		v.SignedBy, v.SignedAt = key, c.At
	}
	return nil
}

// finish makes the checks that are possible only at the end of the file.
func (v *verifier) finish() {
	switch {
	case !v.started:
		v.fail(v.known.After+1, "the file has no entries")
	case !v.foundHead:
		v.fail(0, "no entry up to %d, the last, has the expected hash: the log was truncated or rewritten", v.VerifiedTo)
	case v.known.Signed && v.SignedBy == "":
		v.fail(0, "no checkpoint follows entry %d, the last: the export was truncated or extended", v.VerifiedTo)
	}
	for _, c := range v.known.Saved {
		switch at := c.At.Format(time.RFC3339); {
		case c.Seq > v.VerifiedTo:
			v.fail(v.VerifiedTo+1, "the log ends at entry %d, but had %d at the checkpoint of %s: "+
				"it was truncated, or is an older copy", v.VerifiedTo, c.Seq, at)
		case c.Seq < v.known.After:
			v.fail(0, "the checkpoint of %s is of entry %d, but the export starts after entry %d; "+
				"verify it with an export that reaches back that far", at, c.Seq, v.known.After)
		}
	}
}

// OpenCheckpoint returns the checkpoint in a signed note. It verifies the signature unless
// publicKey is empty.
func OpenCheckpoint(signed, publicKey string) (checkpoint.Checkpoint, error) {
	if publicKey == "" {
		return checkpoint.Parse(signed)
	}
	key, err := checkpoint.NewVerifier(publicKey)
	if err != nil {
		return checkpoint.Checkpoint{}, err
	}
	return key.Verify(signed)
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

// parseLine decodes a line, which must match the export format byte for byte. Otherwise changes that the
// hash does not cover, such as an added field, would go unnoticed. The function normalize puts the
// decoded value into canonical form. valueKind names the kind of value in errors, as in "a checkpoint".
func parseLine[T exportLine](line []byte, valueKind string, normalize func(*T)) (v T, _ error) {
	if !bytes.HasSuffix(line, []byte("\n")) {
		return v, errors.New("is truncated")
	}
	if err := json.Unmarshal(line, &v); err != nil {
		return v, fmt.Errorf("is not %s: %w", valueKind, err)
	}
	normalize(&v)
	canonical, err := Line(v)
	if err != nil {
		return v, errNotCanonical
	}
	if !bytes.Equal(canonical, line) {
		return v, errNotCanonical
	}
	return v, nil
}

var errNotCanonical = errors.New("is not in canonical export format")
