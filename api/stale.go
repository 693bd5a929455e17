package api

import (
	"cmp"
	"errors"
)

// TypeStale is the problem type of a change that was based on an object that has changed since.
const TypeStale = "urn:muster:problem:stale"

// ExpectSeq returns the Seq of a request that may take effect only while its object is still at seq.
// A request with 0 is unconditional, so -1 stands for an object that was never stored.
func ExpectSeq(seq int64) int64 { return cmp.Or(seq, -1) }

// CheckSeq returns a conflict of TypeStale unless a request's Seq permits a change to an object at current.
func CheckSeq(object string, expected, current int64) error {
	if expected == 0 || expected == ExpectSeq(current) {
		return nil
	}
	p := Problemf(CodeConflict, "cannot change %s: it was changed after you read it; read it again, and repeat your change", object)
	p.Type = TypeStale
	return p
}

// IsStale reports whether err wraps a Problem of TypeStale.
func IsStale(err error) bool {
	p, ok := errors.AsType[*Problem](err)
	return ok && p.Type == TypeStale
}

// RetryIfStale calls change, which reads an object and changes it, until no other change has come between the two.
func RetryIfStale(change func() error) (err error) {
	for range 100 { // each refusal means that another caller has succeeded
		if err = change(); !IsStale(err) {
			break
		}
	}
	return err
}
