package cli_test

import (
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

func TestLinuxOnlyCommandsOnOtherSystems(t *testing.T) {
	for path, flags := range map[string]string{
		"dev": "--demo", "dev lab": "--firmware uefi", "module claim kubernetes": "--holder a", "image build": "--zfs none",
		"init": "--dhcp proxy",
	} {
		c := clitest.Command(t, path)
		c.GroupID = ""
		line := c.Name() + " " + flags
		root := &cobra.Command{Use: "muster"}
		root.AddCommand(cmdutil.LinuxOnlyOn("darwin", c))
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
