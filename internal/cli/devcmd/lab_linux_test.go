package devcmd

import (
	"slices"
	"testing"

	"muster.internal/internal/lab"
)

func TestLabFirmwareMatchesLab(t *testing.T) {
	if want := lab.FirmwareChoices(); !slices.Equal(labFirmware, want) {
		t.Errorf("labFirmware is %q, want %q", labFirmware, want)
	}
}
