package api

import (
	"cmp"
	"errors"
)

// TypeStale is the problem type that refuses a change because its object has changed since the
// caller read it.
const TypeStale = "urn:muster:problem:stale"

// ExpectSeq takes the sequence number (Seq) of an object that the caller has read. It returns the value
// to put in a request's Seq field, so that the request fails if the object has changed since. That is
// the same number, except that 0 becomes -1: an object that was never stored has the Seq 0, but in a
// request 0 would turn the check off.
func ExpectSeq(seq int64) int64 { return cmp.Or(seq, -1) }

// CheckSeq returns a CodeConflict problem of TypeStale if an object has changed since the caller
// read it. Its arguments are the object's name for the message, the request's Seq, and the object's
// present Seq. A request with the Seq 0 is not checked; see ExpectSeq.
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

// RetryIfStale calls change, which must read an object and then change it conditionally. It calls
// change again, up to 100 times in all, while the error is of TypeStale. It returns the last error.
func RetryIfStale(change func() error) (err error) {
	// There is no need to pause, because each refusal means that another caller has made progress.
	for range 100 {
		if err = change(); !IsStale(err) {
			break
		}
	}
	return err
}
