package db

import (
	"context"
	"time"
)

// Micros converts t to microseconds since the Unix epoch, which both engines store exactly. Statements
// convert times themselves, so only code that computes with stored numbers needs it.
func Micros(t time.Time) int64 { return t.UnixMicro() }

// FromMicros converts a stored time to UTC.
func FromMicros(n int64) time.Time { return time.UnixMicro(n).UTC() }

// ClockOffset returns how far the clock that now reads is ahead of the PostgreSQL server's clock. It
// fails with SQLite.
func (d *DB) ClockOffset(caller context.Context, now func() time.Time) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(caller, readTimeout)
	defer cancel()
	var offset time.Duration
	err := d.retryRead(ctx, func() error {
		// Get the connection first, so that the wait for it is not part of the measurement.
		conn, err := d.readPool.Conn(ctx)
		if err != nil {
			return err
		}
		defer conn.Close()
		var server time.Time
		before := now()
		err = conn.QueryRowContext(ctx, "SELECT clock_timestamp()").Scan(&server)
		midpoint := before.Add(now().Sub(before) / 2)
		offset = midpoint.Sub(server)
		return err
	})
	return offset, d.publicReadError(caller, "reading the database's clock", err)
}
