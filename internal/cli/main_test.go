package cli

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == "muster" { // another program runs it through a link; see testFleet.shell
		Main()
	}
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	completionTimeout = time.Minute
	os.Exit(m.Run())
}
