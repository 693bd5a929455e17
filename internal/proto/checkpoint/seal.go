package checkpoint

import (
	"fmt"

	"golang.org/x/mod/sumdb/note"
)

// sealText differs from a checkpoint in its first line, so that neither can pass for the other.
func sealText(seq int64, hash string) string {
	return fmt.Sprintf("muster audit archive\n%d\n%s\n", seq, hash)
}

// Seal returns a signed note which states that the log has been archived up to an entry. A
// checkpoint would not do: those are handed out for entries that are not archived.
func (s *Signer) Seal(seq int64, hash string) (string, error) {
	signed, err := note.Sign(&note.Note{Text: sealText(seq, hash)}, s.signer)
	return string(signed), err
}

// VerifySeal reports whether signed is the seal of an entry. The zero Verifier accepts none.
func (v Verifier) VerifySeal(signed string, seq int64, hash string) bool {
	n, err := note.Open([]byte(signed), v.verifiers)
	return err == nil && n.Text == sealText(seq, hash)
}
