package cmdutil

import (
	"fmt"
	"runtime"

	"github.com/spf13/cobra"
)

// LinuxOnly marks a command that needs Linux. On other systems it keeps its help and its
// flags, and fails when it is run.
func LinuxOnly(c *cobra.Command) *cobra.Command { return LinuxOnlyOn(runtime.GOOS, c) }

// LinuxOnlyOn implements LinuxOnly for the operating system goos, so that tests can choose the system.
func LinuxOnlyOn(goos string, c *cobra.Command) *cobra.Command {
	if goos == "linux" {
		return c
	}
	c.Short += " (needs Linux)"
	c.Long += "\n\nThis command needs Linux."
	c.RunE = func(c *cobra.Command, _ []string) error {
		return WithHint(
			fmt.Errorf("%s needs Linux, and this program was built for %s", c.CommandPath(), goos),
			"run it on a Linux server or in a Linux virtual machine",
		)
	}
	return c
}
