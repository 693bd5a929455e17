package setup

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strings"
	"unicode/utf8"

	"muster.internal/api"
)

const (
	completeMarker = "MUSTER-SETUP-COMPLETE"
	failedMarker   = "MUSTER-SETUP-FAILED"
)

// MaxReason is the maximum length of a failure reason, in bytes.
const MaxReason = 512

// Proof returns the HMAC by which a machine that completed its setup proves that it
// decrypted the credential bundle.
func Proof(key []byte, serverUUID string, attempt int64) string {
	m := hmac.New(sha256.New, key)
	fmt.Fprintf(m, "muster setup complete\n%s\n%d", serverUUID, attempt)
	return hex.EncodeToString(m.Sum(nil))
}

// HashProof returns the hash of a setup's Proof, which the control plane stores instead
// of the proof.
func HashProof(proof string) string {
	sum := sha256.Sum256([]byte(proof))
	return hex.EncodeToString(sum[:])
}

// ProofMatches reports, in constant time, whether proof matches a hash from HashProof.
func ProofMatches(proof, hash string) bool {
	return hmac.Equal([]byte(HashProof(proof)), []byte(hash))
}

// Sentinel returns the output line that signals a successful setup. Nothing else does,
// regardless of the exit status.
func Sentinel(attempt int64, proof string) string {
	return fmt.Sprintf("%s attempt=%d proof=%s", completeMarker, attempt, proof)
}

// ParseSentinel finds the success line (see Sentinel) in a setup script's output. It
// fails if there are two different ones.
func ParseSentinel(output string) (attempt int64, proof string, ok bool) {
	for line := range strings.Lines(output) {
		e, p, is := parseSentinelLine(strings.TrimRight(line, "\r\n"))
		if !is {
			continue
		}
		if ok && (e != attempt || p != proof) {
			return 0, "", false
		}
		attempt, proof, ok = e, p, true
	}
	return attempt, proof, ok
}

func parseSentinelLine(line string) (attempt int64, proof string, ok bool) {
	f := strings.Split(line, " ")
	if len(f) != 3 || f[0] != completeMarker {
		return 0, "", false
	}
	es, is1 := strings.CutPrefix(f[1], "attempt=")
	ps, is2 := strings.CutPrefix(f[2], "proof=")
	raw, err := hex.DecodeString(ps)
	if !is1 || !is2 || err != nil || len(raw) != sha256.Size || ps != strings.ToLower(ps) {
		return 0, "", false
	}
	n, err := parseDecimal(es)
	if err != nil || n < 0 {
		return 0, "", false
	}
	return n, ps, true
}

// FailureLine returns the output line that reports why a setup failed.
func FailureLine(reason string) string { return failedMarker + " " + CutReason(reason) }

// ParseFailure returns the last failure reason in a script's output.
func ParseFailure(output string) (reason string, ok bool) {
	for line := range strings.Lines(output) {
		if r, is := strings.CutPrefix(strings.TrimRight(line, "\r\n"), failedMarker+" "); is {
			reason, ok = CutReason(r), true
		}
	}
	return reason, ok
}

// CutReason converts s to one printable line of at most MaxReason bytes.
func CutReason(s string) string {
	s = strings.TrimSpace(api.OneLine(api.Mask(s, -1, "\n\r\t")))
	if len(s) <= MaxReason {
		return s
	}
	s = s[:MaxReason-len("…")]
	for len(s) > 0 && !utf8.ValidString(s) {
		s = s[:len(s)-1]
	}
	return s + "…"
}
