//go:build !linux

package steady

import "time"

// timeSuspended returns how long the machine has been suspended. Outside Linux it always returns 0, so a
// suspend looks as if the system clock had been set forward.
func timeSuspended() time.Duration { return 0 }
