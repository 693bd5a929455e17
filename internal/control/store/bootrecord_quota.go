package store

import (
	"fmt"
	"time"
)

// FormatDays formats d as a whole number of days.
func FormatDays(d time.Duration) string { return fmt.Sprintf("%d days", d/(24*time.Hour)) }
