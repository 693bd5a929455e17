package scenario

import (
	"os"
	"runtime/debug"
	"testing"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	if *nodes > 0 { // a large fleet has a large heap, and TestMonth reports its size
		debug.SetGCPercent(100)
	}
	os.Exit(m.Run())
}
