package db

import (
	"context"
	"time"
)

// Micros converts t to microseconds since the Unix epoch, the form in which SQLite and PostgreSQL
// both store times. A time.Time that is passed to a statement is converted automatically, so only code
// that computes with the stored numbers needs Micros.
func Micros(t time.Time) int64 { return t.UnixMicro() }

// FromMicros converts a stored time to UTC.
func FromMicros(n int64) time.Time { return time.UnixMicro(n).UTC() }

// ClockOffset returns how far the local clock is ahead of the PostgreSQL server's clock. It reads the
// local clock with the given function. It fails with SQLite.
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
		// Assume that the server read its clock halfway through the round trip.
		midpoint := before.Add(now().Sub(before) / 2)
		offset = midpoint.Sub(server)
		return err
	})
	return offset, d.publicReadError(caller, "reading the database's clock", err)
}
