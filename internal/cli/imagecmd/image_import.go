package imagecmd

import (
	"context"
	"os"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
)

type importFlags struct {
	name, arch, checksum string
	args                 []string
}

func imageImport(a *cmdutil.App) *cobra.Command {
	var o importFlags
	c := &cobra.Command{
		Use:   "import SOURCE [DIR]",
		Short: "Import a distribution's cloud image, or a SmartOS platform",
		Long: `Convert an image and upload it to the control plane. With DIR, write it to that
directory instead, for a later "image add".

A cloud image is a raw or qcow2 disk with its own boot loader and cloud-init, given as
a file or a URL. A URL needs --checksum. The import refuses an image that is truncated,
has a backing file or has no boot loader. It needs temporary space ($TMPDIR) for the
download and a compressed copy. Install the image with "machine approve --image".

A SmartOS platform is a directory that contains i86pc/, or a tar file of one, as SmartOS
publishes it. The kernel and boot archive are required. The archive is verified against
boot_archive.hash if that file exists. A machine that boots this image can be installed
with machine approve. Its credential then crosses the boot network unencrypted, and its
node stays initializing until you install muster-host for illumos on it.`,
		Example: `  muster image import noble-server-cloudimg-amd64.img --name ubuntu-24.04
  muster image import https://images.example.net/rocky-9.qcow2 --checksum "$SHA256"
  muster image import platform-20260115T001122Z.tgz ./smartos
  muster image import /mnt/platform --name smartos-lab --arg console=ttyb`,
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) == 1 {
				return a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
					return importAndAdd(c.Context(), a, f, args[0], o)
				})(c, args)
			}
			i, err := importImage(c.Context(), a, args[0], a.Abs(args[1]), o)
			if err != nil {
				return err
			}
			return a.PrintResultf(map[string]any{"directory": a.Abs(args[1]), "image": i},
				"image %s (%s) written to %s; to upload it: muster image add %[3]s", i.Name, display.Size(display.ImageSize(i)), args[1])
		},
	}
	f := c.Flags()
	f.StringVar(&o.name, "name", "", "image name (default: the file's name, or smartos-STAMP)")
	f.StringVar(&o.checksum, "checksum", "", "SHA-256 or SHA-512 hash of the cloud image's file, in hex")
	cmdutil.ChoiceVar(c, &o.arch, "arch", "", "architecture that the cloud image must have (default: that of its boot loader)", image.Arches...)
	f.StringArrayVar(&o.args, "arg", nil, "SmartOS boot property as NAME=VALUE (repeatable)")
	return a.CompleteWith(c, cmdutil.Files(), "SOURCE")
}

func importAndAdd(ctx context.Context, a *cmdutil.App, f api.Fleet, source string, o importFlags) error {
	// Find out before a long download whether this caller can upload.
	if _, err := f.HasBlob(ctx, image.DigestOf(nil)); err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "muster-import-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if _, err := importImage(ctx, a, source, dir, o); err != nil {
		return err
	}
	return addImage(ctx, a, f, dir)
}

// importImage converts source to an image directory.
func importImage(ctx context.Context, a *cmdutil.App, source, dir string, o importFlags) (api.Image, error) {
	if !image.IsURL(source) {
		if source = a.Abs(source); image.IsPlatform(source) {
			return importPlatform(a, source, dir, o)
		}
	}
	if len(o.args) > 0 {
		if _, err := os.Stat(source); err != nil && !image.IsURL(source) {
			return api.Image{}, err
		}
		return api.Image{}, cmdutil.Usagef("--arg applies only to a SmartOS platform; a cloud image has its own kernel arguments")
	}
	bar := &progressBar{app: a}
	defer bar.finish()
	return image.ImportCloud(ctx, image.CloudSource{From: source, Out: dir, Name: o.name, Arch: o.arch, Checksum: o.checksum, Progress: bar.show})
}

func importPlatform(a *cmdutil.App, source, dir string, o importFlags) (api.Image, error) {
	if o.checksum != "" || o.arch != "" {
		return api.Image{}, cmdutil.Usagef("--checksum and --arch apply only to a raw or qcow2 cloud image, and %s is a directory or a tar file", source)
	}
	i, err := image.ImportPlatform(image.Platform{From: source, Out: dir, Name: o.name, Args: o.args})
	if err == nil && len(i.Variants[0].Files) < 3 {
		a.Warn(a.Stderr, "the platform has no boot_archive.hash: corruption during download will not be detected")
	}
	return i, err
}
