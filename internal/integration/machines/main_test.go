package machines_test

import (
	"testing"

	"muster.internal/internal/control/controltest"
)

func TestMain(m *testing.M) { controltest.Main(m) }
