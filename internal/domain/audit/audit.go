// Package audit implements the audit log's hash chain: hashing entries, verifying the
// chain, and an export format that can be verified without the control plane.
//
// It reads only from the readers it is given.
package audit

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"

	"muster.internal/api"
)

// Hash returns an entry's hash: SHA-256 over a format line and then each
// length-prefixed field. It covers the stored bytes of Detail, which are never
// re-encoded.
func Hash(e api.AuditEntry) string {
	h := sha256.New()
	h.Write([]byte("muster audit 1\n"))
	for _, f := range [][]byte{
		[]byte(e.PrevHash), encodeInt(e.Seq), encodeInt(e.At.UnixMicro()),
		[]byte(e.Actor), []byte(e.Action), []byte(e.Subject), e.Detail,
	} {
		h.Write(encodeInt(int64(len(f))))
		h.Write(f)
	}
	return hex.EncodeToString(h.Sum(nil))
}

func encodeInt(n int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(n)) }

// VerifyNext checks that e is intact and follows the last entry that has been verified according to v.
// It records in v either that e is verified too, or where and why the hash chain is broken.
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
