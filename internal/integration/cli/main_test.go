package cli_test

import (
	"testing"

	"muster.internal/internal/cli/clitest"
)

func TestMain(m *testing.M) { clitest.Main(m) }
