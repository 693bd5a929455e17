package checkpoint

import (
	"fmt"

	"golang.org/x/mod/sumdb/note"
)

// sealText returns the text that Seal signs. Its first line differs from a checkpoint's, so that a
// checkpoint cannot pass for a seal, or the reverse.
func sealText(seq int64, hash string) string {
	return fmt.Sprintf("muster audit archive\n%d\n%s\n", seq, hash)
}

// Seal returns a signed note which states that the audit log has been archived up to the entry with
// this sequence number and hash. An ordinary signed checkpoint of the log cannot serve as that
// statement, because checkpoints are also signed for entries that are not archived.
func (s *Signer) Seal(seq int64, hash string) (string, error) {
	signed, err := note.Sign(&note.Note{Text: sealText(seq, hash)}, s.signer)
	return string(signed), err
}

// VerifySeal reports whether the given signed note is the result of Seal for the audit entry with this sequence
// number and hash. The zero Verifier accepts no seal.
func (v Verifier) VerifySeal(signed string, seq int64, hash string) bool {
	return v.isSignedText(signed, sealText(seq, hash))
}
