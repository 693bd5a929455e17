package display

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestPrintedDurationsAreAccepted(t *testing.T) {
	for _, d := range []time.Duration{40 * time.Second, 30 * time.Minute, 5 * time.Hour, 72 * time.Hour} {
		for _, printed := range []string{Duration(d), ShortDuration(d), Remaining(d), ExactDuration(d), d.String()} {
			if got, err := api.ParseDuration(printed); got != d {
				t.Errorf("%q: got %v, %v; want %v", printed, got, err, d)
			}
		}
	}
}
