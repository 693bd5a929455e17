package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"muster.internal/internal/image"
)

// newLoadersCommand returns the command that downloads the boot loaders missing from an
// older Debian's ipxe package.
func newLoadersCommand() *cobra.Command {
	var o image.LoaderOptions
	c := &cobra.Command{
		Use:   "loaders DIR",
		Short: "Download boot loaders for all firmware types, including arm64, into a directory",
		Long: `Debian 12's ipxe package has no loader for arm64; Debian 13's does. This command
downloads the newer package from the system's apt mirror and extracts the
loaders without installing anything. It uses the version that muster is tested
with and verifies its SHA-256. If the mirror has only a newer version, it uses
that one and verifies it against Debian's signed index. On Debian 13 and later,
install the ipxe package instead.`,
		Example: `  muster-booter loaders /var/lib/muster-booter/ipxe
  muster-booter --ipxe /var/lib/muster-booter/ipxe …`,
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
