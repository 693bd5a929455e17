package db

import "time"

// Micros converts t to microseconds since the Unix epoch, which both engines store
// exactly.
func Micros(t time.Time) int64 { return t.UnixMicro() }

// FromMicros converts a stored time to UTC.
func FromMicros(n int64) time.Time { return time.UnixMicro(n).UTC() }

// NullableMicros converts an optional time to microseconds or NULL.
func NullableMicros(t *time.Time) any {
	if t == nil {
		return nil
	}
	return t.UnixMicro()
}

// FromNullableMicros converts a stored time that may be NULL.
func FromNullableMicros(n *int64) *time.Time {
	if n == nil {
		return nil
	}
	t := FromMicros(*n)
	return &t
}
