package imagecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
	"muster.internal/internal/image/cloud"
)

// importFlags holds the flags of "muster image add".
type importFlags struct {
	name, arch, checksum, out string
	args                      []string
	replace                   bool
}

func imageAdd(a *cmdutil.App) *cobra.Command {
	var o importFlags
	c := &cobra.Command{
		Use:   "add SOURCE",
		Short: "Add a built image, a distribution's cloud image or a SmartOS platform",
		Long: `Upload an image to the control plane. Files that were already uploaded are skipped, and
both sides verify every digest. SOURCE is one of three things.

An image directory has manifest.json and blobs/, as "image build" writes them.

A cloud image is a raw or qcow2 disk with its own boot loader and cloud-init, given as
a file or a URL. A URL needs --checksum. It may be compressed with xz, gzip, zstd or bzip2.
An image that is truncated, has a backing file or has no boot loader is refused. The import
reads its drivers and cloud-init's settings without mounting it, and needs temporary space
($TMPDIR) for the download, its content and a compressed copy. Install the image with
"machine approve --image".

A SmartOS platform is a directory that contains i86pc/, or a tar file of one, as SmartOS
publishes it. The kernel and boot archive are required. The archive is verified against
boot_archive.hash if that file exists. A machine that boots this image can be installed
with machine approve. Its credential then crosses the boot network unencrypted, and its
node stays initializing until you install muster-host for illumos on it.

A name that belongs to another image is refused. With --replace, it passes to the new image,
if that is of the same kind. Machines and the boot policy keep the old image until you select
the new one. It stays in "muster image ls", and its digest selects it.

With --dir, a cloud image or a platform is written to an image directory, and not uploaded.`,
		Example: `  muster image add ./debian-13-3
  muster image add noble-server-cloudimg-amd64.img --name ubuntu-24.04
  muster image add https://images.example.net/rocky-9.qcow2 --checksum "$SHA256"
  muster image add platform-20260115T001122Z.tgz --name smartos-lab --kernel-arg console=ttyb`,
		RunE: func(c *cobra.Command, args []string) error {
			source := args[0]
			isBuilt := !cloud.IsURL(source) && image.IsDir(a.Abs(source))
			hasConversionFlags := cmp.Or(o.arch, o.checksum, o.out, strings.Join(o.args, "")) != ""
			if isBuilt && hasConversionFlags {
				return cmdutil.Usagef("%s is an image directory, which takes only --name and --replace", source)
			}
			if o.out == "" {
				return a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
					if isBuilt {
						return addImage(c.Context(), a, f, a.Abs(source), o)
					}
					return importAndAdd(c.Context(), a, f, source, o)
				})(c, args)
			}
			i, err := importImage(c.Context(), a, source, a.Abs(o.out), o)
			if err != nil {
				return err
			}
			return a.PrintResultf(map[string]any{"directory": a.Abs(o.out), "image": i},
				"image %s (%s) written to %s; to upload it: muster image add %[3]s", i.Name, display.Size(display.ImageSize(i)), o.out)
		},
	}
	f := c.Flags()
	f.StringVar(&o.name, "name", "", "image name (default: that of the built image or the file, or smartos-STAMP)")
	f.BoolVar(&o.replace, "replace", false, "take the name from the image that has it")
	f.StringVar(&o.checksum, "checksum", "", "SHA-256 or SHA-512 hash of the cloud image's file, in hex")
	cmdutil.ChoiceVar(c, &o.arch, "arch", "", "architecture that the cloud image must have (default: that of its boot loader)", image.Arches...)
	f.StringArrayVar(&o.args, "kernel-arg", nil, "SmartOS boot property as NAME=VALUE (repeatable)")
	f.StringVar(&o.out, "dir", "", "write the converted image to this directory, instead of uploading it")
	cmdutil.FlagExcludes(c, "dir", "replace")
	return a.CompleteWith(c, cmdutil.Files(), "SOURCE", "--dir")
}

// importAndAdd converts a cloud image or a SmartOS platform in a temporary directory, and uploads it.
func importAndAdd(ctx context.Context, a *cmdutil.App, f api.Fleet, source string, o importFlags) error {
	// Find out before a long download whether this caller can upload. Only the error matters, so
	// the request asks about an arbitrary blob, the empty one.
	if _, err := f.HasBlob(ctx, image.DigestOf(nil)); err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "muster-import-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if _, err := importImage(ctx, a, source, dir, o); err != nil {
		return withTempDirHint(err)
	}
	return addImage(ctx, a, f, dir, o)
}

// withTempDirHint adds the next step to an error of work in the temporary directory, if space ran out.
func withTempDirHint(err error) error {
	if !errors.Is(err, syscall.ENOSPC) {
		return err
	}
	return cmdutil.WithHint(err, "if "+os.TempDir()+" is too small, set TMPDIR to a directory with more room, such as /var/tmp")
}

// importImage converts the cloud image or SmartOS platform at source, a path or URL, and writes the
// result to the image directory dir.
func importImage(ctx context.Context, a *cmdutil.App, source, dir string, o importFlags) (api.Image, error) {
	if !cloud.IsURL(source) {
		source = a.Abs(source)
		isPlatform, err := cloud.IsPlatform(ctx, source)
		if err != nil {
			return api.Image{}, err
		}
		if isPlatform {
			return importPlatform(ctx, a, source, dir, o)
		}
	}
	if len(o.args) > 0 {
		// A mistyped path to a platform also ends up here, so report a missing file first.
		if _, err := os.Stat(source); err != nil && !cloud.IsURL(source) {
			return api.Image{}, err
		}
		return api.Image{}, cmdutil.Usagef("--kernel-arg applies only to a SmartOS platform; a cloud image has its own kernel arguments")
	}
	bar := cmdutil.NewProgressBar(a, "importing the image")
	defer bar.Finish()
	s := cloud.Source{From: source, Out: dir, Name: o.name, Arch: o.arch, Checksum: o.checksum, Progress: bar.Show}
	return cloud.Import(ctx, s)
}

// importPlatform converts the SmartOS platform at source to an image directory.
func importPlatform(ctx context.Context, a *cmdutil.App, source, dir string, o importFlags) (api.Image, error) {
	if o.checksum != "" || o.arch != "" {
		return api.Image{}, cmdutil.Usagef("--checksum and --arch apply only to a raw or qcow2 cloud image, and %s is a directory or a tar file", source)
	}
	defer a.BeginStage("importing the platform")()
	i, err := cloud.ImportPlatform(ctx, image.Platform{From: source, Out: dir, Name: o.name, Args: o.args})
	if errors.Is(err, image.ErrNotPlatform) && a.IsDir(source) {
		return i, fmt.Errorf("%s is not an image directory: it has no manifest.json; %w", source, err)
	}
	if err != nil {
		return i, err
	}
	const filesWithHash = 3 // the kernel, the boot archive and the archive's hash
	if len(i.Variants[0].Files) < filesWithHash {
		a.Warn(a.Stderr, "the platform has no boot_archive.hash: corruption during download will not be detected")
	}
	return i, nil
}
