package modulecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/docker/go-units"
	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/draft"
	"muster.internal/internal/image/cloud"
)

func moduleInit(a *cmdutil.App) *cobra.Command {
	d := draft.New()
	var keyFile, checksum string
	c := &cobra.Command{
		Use:   "init NEW-NAME",
		Short: "Print a module to start from",
		Long: `Print a short, commented module. Save and edit it, or pipe it to "muster module add -".
The command does not contact the control plane.

Without flags, the module writes a file on every node. With --container, it runs one
container. --data gives that container a volume, which ties it to its node.

With --vm, it runs a virtual machine from the URL of a raw or qcow2 cloud image. Nodes
accept only an image with the SHA-256 hash in the module. The command downloads the image
once to compute that hash, unless --checksum gives it. A SHA-512 --checksum is verified.
An http URL needs --checksum.

The first line points editors with the YAML language server to the schema that the muster
package installs. A copy is in docs/reference/schemas.`,
		Example: `  muster module init hello > hello.yaml
  muster module init wiki --container docker.io/library/mediawiki:1.43 --port 80 --data /var/www/data > wiki.yaml
  muster module init mail --vm https://images.example.net/debian-13.qcow2 --memory 4GiB --ssh-key ada.pub > mail.yaml`,
		RunE: func(c *cobra.Command, args []string) (err error) {
			d.Name = args[0]
			if keyFile != "" {
				if d.SSHKeys, err = a.ReadSSHKeys(keyFile); err != nil {
					return err
				}
			}
			if d.VM != "" {
				if err := pinImage(c.Context(), a, &d, checksum); err != nil {
					return err
				}
				if keyFile == "" {
					a.Warn(a.Stderr, "nobody can log in to the guest; give it a key with --ssh-key")
				}
			}
			text, m, err := d.Render()
			if err != nil {
				return err
			}
			return a.PrintResult(m, func(w io.Writer) { w.Write(text) })
		},
	}
	f := c.Flags()
	f.StringVar(&d.Container, "container", "", "run a container from this image")
	cmdutil.NumberVar(f, &d.Port, "port", 0, 1, 65535, "TCP port of the container, to publish on the node and to check")
	f.StringVar(&d.Data, "data", "", "directory in the container whose contents are kept")
	f.StringVar(&d.VM, "vm", "", "run a virtual machine from the cloud image at this URL")
	f.StringVar(&checksum, "checksum", "", "SHA-256 or SHA-512 hash of the cloud image, in hex")
	cmdutil.NumberVar(f, &d.CPUs, "cpus", d.CPUs, 1, 255, "CPUs of the virtual machine")
	f.Var((*mebibytes)(&d.MemoryMiB), "memory", "memory of the virtual machine")
	f.Var((*mebibytes)(&d.DiskMiB), "disk-size", "size of the virtual machine's disk")
	f.StringVar(&d.Bridge, "bridge", d.Bridge, "bridge on the node that the virtual machine connects to")
	f.StringVar(&keyFile, "ssh-key", "", "file with the public keys that may log in to the virtual machine")
	cmdutil.FlagExcludes(c, "vm", "container")
	for _, flag := range []string{"port", "data"} {
		cmdutil.FlagRequires(c, flag, "container")
	}
	for _, flag := range []string{"checksum", "cpus", "memory", "disk-size", "bridge", "ssh-key"} {
		cmdutil.FlagRequires(c, flag, "vm")
	}
	return a.CompleteWith(c, cmdutil.Files(), "--ssh-key")
}

// pinImage sets d.SHA256 to the hash of the virtual machine's image. It downloads the image to compute
// that hash, unless checksum is already a SHA-256 hash.
func pinImage(ctx context.Context, a *cmdutil.App, d *draft.Module, checksum string) (err error) {
	// Validate the module with a placeholder hash, so that a mistake is reported before a long download.
	d.SHA256 = strings.Repeat("0", 64)
	if _, _, err := d.Render(); err != nil {
		return err
	}
	bar := cmdutil.NewProgressBar(a, "downloading the image")
	d.SHA256, err = cloud.Source{From: d.VM, Checksum: checksum, Progress: bar.Show}.SHA256(ctx)
	bar.Finish()
	if checksum != "" {
		return err // the hint and the note below are only for a user who gave no hash
	}
	if err != nil {
		return cmdutil.WithHint(err, "to skip the download, give the image's SHA-256 hash as --checksum")
	}
	fmt.Fprintf(a.Stderr, "pinned the image as it was downloaded, with SHA-256 %s\n", d.SHA256)
	return nil
}

// mebibytes is a flag for a size such as 2GiB.
type mebibytes int64

func (m *mebibytes) Set(text string) error {
	invalid := errors.New("must be a whole number of MiB, with a unit, such as 512MiB or 2GiB")
	size, err := units.RAMInBytes(text)
	if err != nil {
		return invalid
	}
	if size <= 0 || size%units.MiB != 0 {
		return invalid
	}
	*m = mebibytes(size / units.MiB)
	return nil
}

func (m *mebibytes) String() string { return units.BytesSize(float64(*m) * units.MiB) }
func (m *mebibytes) Type() string   { return "size" }
