// Package checkpoint signs and verifies positions in the audit log.
//
// A checkpoint proves that the log once had a given entry, and through the hash chain all
// entries before it. Kept outside the database, it reveals a log that was truncated, rewritten
// or restored from a backup. It is a signed note (https://c2sp.org/signed-note) with an Ed25519
// signature and this text:
//
//	muster audit log
//	SEQUENCE NUMBER
//	HASH
//	INCARNATION
//	TIME (RFC 3339)
package checkpoint

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"golang.org/x/mod/sumdb/note"
)

const (
	origin  = "muster audit log"
	keyName = "muster"

	// MaxSize is the length in bytes that no signed checkpoint exceeds.
	MaxSize = 512
	// SeedSize is the length in bytes of a signing key's seed.
	SeedSize = 32
)

// A Checkpoint is a position in the audit log.
type Checkpoint struct {
	Seq  int64  // sequence number of an entry; 0 for an empty log
	Hash string // that entry's hash
	// Incarnation increases each time an admin accepts that the database has returned to an earlier
	// state, as in a restore. A checkpoint with a lower Incarnation may name an entry that was lost
	// in that event.
	Incarnation int64
	At          time.Time // when the checkpoint was signed, to the second
}

// String returns the text that is signed.
func (c Checkpoint) String() string {
	return fmt.Sprintf("%s\n%d\n%s\n%d\n%s\n", origin, c.Seq, c.Hash, c.Incarnation, c.At.UTC().Format(time.RFC3339))
}

// Parse returns the checkpoint in text without verifying a signature, which may be absent.
func Parse(text string) (c Checkpoint, err error) {
	lines := strings.SplitN(text, "\n", 6)
	if len(lines) < 6 || lines[0] != origin {
		return c, errMalformed
	}
	var seqErr, incarnationErr error
	c.Hash = lines[2]
	c.Seq, seqErr = strconv.ParseInt(lines[1], 10, 64)
	c.Incarnation, incarnationErr = strconv.ParseInt(lines[3], 10, 64)
	c.At, err = time.Parse(time.RFC3339, lines[4])
	if errors.Join(err, seqErr, incarnationErr) != nil || c.Seq < 0 {
		return Checkpoint{}, errMalformed
	}
	return c, nil
}

var (
	errMalformed = errors.New("not a muster checkpoint")
	// ErrSignature is returned for a checkpoint that was altered or signed with another key.
	ErrSignature = errors.New("the checkpoint was altered, or signed by another control plane")
)

// A Signer signs checkpoints. It is safe for concurrent use.
type Signer struct {
	Verifier
	signer note.Signer
}

// NewSigner returns the signer whose key is derived from a secret seed of SeedSize bytes.
func NewSigner(seed []byte) (*Signer, error) {
	private, public, err := note.GenerateKey(bytes.NewReader(seed), keyName)
	if err != nil {
		return nil, fmt.Errorf("cannot derive the checkpoint key: %w", err)
	}
	s := new(Signer)
	if s.signer, err = note.NewSigner(private); err != nil {
		return nil, err
	}
	s.Verifier, err = NewVerifier(public)
	return s, err
}

// Sign returns c as a signed note.
func (s *Signer) Sign(c Checkpoint) (string, error) {
	signed, err := note.Sign(&note.Note{Text: c.String()}, s.signer)
	return string(signed), err
}

// A Verifier verifies the checkpoints of one installation.
type Verifier struct {
	publicKey string
	verifiers note.Verifiers
}

// NewVerifier returns the verifier for a key in the format of Verifier.PublicKey.
func NewVerifier(publicKey string) (Verifier, error) {
	v, err := note.NewVerifier(publicKey)
	if err != nil {
		return Verifier{}, fmt.Errorf("%.80q is not a checkpoint key (muster+ID+KEY)", publicKey)
	}
	return Verifier{publicKey, note.VerifierList(v)}, nil
}

// PublicKey returns the verifier's key as muster+ID+BASE64.
func (v Verifier) PublicKey() string { return v.publicKey }

// Verify returns the checkpoint in a signed note. The error is ErrSignature if the note is
// well-formed but lacks a valid signature.
func (v Verifier) Verify(signed string) (Checkpoint, error) {
	c, err := Parse(signed)
	if err != nil {
		return Checkpoint{}, err
	}
	if len(signed) > MaxSize {
		return Checkpoint{}, errMalformed
	}
	if !v.isSignedText(signed, c.String()) {
		return Checkpoint{}, ErrSignature
	}
	return c, nil
}

// isSignedText reports whether the first argument is a signed note with a valid signature and exactly the
// given text.
func (v Verifier) isSignedText(signed, text string) bool {
	n, err := note.Open([]byte(signed), v.verifiers)
	if err != nil {
		return false
	}
	return n.Text == text
}
