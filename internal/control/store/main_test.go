package store_test

import (
	"testing"

	"muster.internal/internal/control/controltest"
)

func TestMain(m *testing.M) { controltest.MainOnBothEngines(m) }
