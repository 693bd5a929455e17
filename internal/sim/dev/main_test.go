package dev

import (
	"os"
	"testing"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	os.Exit(m.Run())
}
