// Package fleet tests the programs on fleets of Debian containers that run systemd.
package fleet

import (
	"os"
	"testing"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	testbed.Tune()
	auth.UseMinimumPasswordCost()
	os.Exit(m.Run())
}
