package api

import (
	"strings"
	"time"
)

const (
	// MaxEnrollmentSkew is how far a machine's clock may be from the control plane's when it
	// enrolls: a day, and an hour for daylight saving time.
	MaxEnrollmentSkew = 25 * time.Hour
	// MinClockSkew is the smallest difference between two clocks that is reported. A smaller
	// difference may be only the time that a request took.
	MinClockSkew = time.Minute
)

// ClockSkew compares the readings of two clocks, and returns how far the remote clock is ahead of
// the local one, rounded to minutes. The result is negative if the remote clock is behind. It is 0
// if the two differ by less than MinClockSkew, or if the remote reading is the zero time.
func ClockSkew(remote, local time.Time) time.Duration {
	skew := remote.Sub(local)
	if remote.IsZero() || skew.Abs() < MinClockSkew {
		return 0
	}
	// A Duration holds at most 292 years. Clamping to less keeps the rounding from overflowing.
	const limit = 200 * 365 * 24 * time.Hour
	return min(max(skew, -limit), limit).Round(time.Minute)
}

// DescribeClockSkew describes a result of ClockSkew other than 0, as in "2 hours 5 minutes
// ahead of" or "3 days behind".
func DescribeClockSkew(skew time.Duration) string {
	var words []string
	minutes := int64(skew.Abs() / time.Minute)
	parts := []struct {
		count int64
		unit  string
	}{
		{minutes / (24 * 60), "day"},
		{minutes / 60 % 24, "hour"},
		{minutes % 60, "minute"},
	}
	for _, part := range parts {
		if part.count > 0 {
			words = append(words, Count(part.count, part.unit))
		}
	}
	if skew < 0 {
		return strings.Join(words, " ") + " behind"
	}
	return strings.Join(words, " ") + " ahead of"
}

// ClockSkew returns how far the node's clock is ahead of the control plane's. l may be nil.
func (l *NodeLink) ClockSkew() time.Duration {
	if l == nil {
		return 0
	}
	return time.Duration(l.ClockSkewSeconds) * time.Second
}

// ClockProblem describes the skew of the node's clock, or returns "" if there is none. l may
// be nil.
func (l *NodeLink) ClockProblem() string {
	return clockProblem(l.ClockSkew())
}

// ClockProblem describes the skew of the booter's clock, or returns "" if there is none.
func (b *BooterStatus) ClockProblem() string {
	return clockProblem(time.Duration(b.ClockSkewSeconds) * time.Second)
}

// ClockRemedy is the advice that is appended to the description of a skewed clock.
const ClockRemedy = "synchronize it with NTP"

func clockProblem(skew time.Duration) string {
	if skew == 0 {
		return ""
	}
	return ClockFault(skew) + "; " + ClockRemedy
}

// ClockFault says how far a clock is from the control plane's, without appending ClockRemedy.
func ClockFault(skew time.Duration) string {
	return "its clock is " + DescribeClockSkew(skew) + " the control plane's"
}
