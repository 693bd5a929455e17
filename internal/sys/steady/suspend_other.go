//go:build !linux

package steady

import "time"

// timeSuspended returns 0, so a suspend looks like a step of the system clock.
func timeSuspended() time.Duration { return 0 }
