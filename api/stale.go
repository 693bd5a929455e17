package api

import (
	"cmp"
	"errors"
)

// TypeStale is the problem type that refuses a change because its object has changed since the
// caller read it.
const TypeStale = "urn:muster:problem:stale"

// ExpectSeq returns the value for a request's Seq field that makes the request fail unless its
// object still has the Seq seq. That is seq itself, with one exception: an object that was never
// stored has the Seq 0, which in a request means "unconditional", and so is expected as -1.
func ExpectSeq(seq int64) int64 { return cmp.Or(seq, -1) }

// CheckSeq returns a CodeConflict problem of TypeStale if an object has changed since the caller
// read it. expected is the request's Seq, where 0 skips the check; see ExpectSeq. current is the
// object's Seq, and object names it in the message.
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
