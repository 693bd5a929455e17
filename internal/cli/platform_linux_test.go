package cli

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"muster.internal/internal/lab"
)

func TestLinuxOnlyCommandsOnOtherSystems(t *testing.T) {
	a := &app{}
	for line, c := range map[string]*cobra.Command{
		"dev --demo":            a.devCmd(),
		"lab --firmware uefi":   a.labCmd(),
		"kubernetes --holder a": a.claimKubernetes(),
		"build --zfs none":      a.imageBuild(),
	} {
		root := &cobra.Command{Use: "muster"}
		root.AddCommand(linuxOnlyOn("darwin", c))
		root.SetOut(io.Discard)
		root.SetErr(io.Discard)
		root.SetArgs(strings.Fields(line))
		want := "muster " + c.Name() + " needs Linux, and this program was built for darwin"
		if err := root.Execute(); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", line, err, want)
		}
		if !c.IsAvailableCommand() || !strings.HasSuffix(c.Short, "(needs Linux)") {
			t.Errorf("%s is hidden or unmarked: %q", line, c.Short)
		}
	}
}

func TestLabFirmwareMatchesLab(t *testing.T) {
	if want := lab.FirmwareChoices(); !slices.Equal(labFirmware, want) {
		t.Errorf("labFirmware is %q, want %q", labFirmware, want)
	}
}
