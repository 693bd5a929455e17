package booter

import (
	"os"
	"testing"

	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	os.Exit(m.Run())
}
