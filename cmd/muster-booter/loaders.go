package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"muster.internal/internal/image"
)

// newLoadersCommand returns the command that downloads the boot loaders that the
// installed ipxe package lacks.
func newLoadersCommand() *cobra.Command {
	var o image.LoaderOptions
	c := &cobra.Command{
		Use:   "loaders DIR",
		Short: "Download boot loaders for all firmware types, including Secure Boot and arm64, into a directory",
		Long: `Download Debian 13's iPXE and its signed shim and GRUB from the system's apt mirror,
and extract them without installing anything. A booter that has shim and GRUB gives
them to x64 UEFI firmware, which can then boot with Secure Boot on.

Shim and GRUB are the current versions, verified against Debian's signed index. Run
the command again when Debian updates them; a running booter notices the new files.
iPXE is the version that muster is tested with, if the mirror still has it.`,
		Example: `  muster-booter loaders /var/lib/muster-loaders
  muster-booter --ipxe /var/lib/muster-loaders …`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			o.Dir, o.Progress = args[0], c.ErrOrStderr()
			if _, err := image.FetchLoaders(c.Context(), o); err != nil {
				return fmt.Errorf("fetching boot loaders: %w", err)
			}
			fmt.Fprintf(c.OutOrStdout(), "start muster-booter with --ipxe %s\n", o.Dir)
			return nil
		},
	}
	c.Flags().StringVar(&o.Cache, "cache", "", "`DIRECTORY` for cached downloads (default: the user's cache directory)")
	return c
}
