// Package imagecmd implements the commands for the software that machines receive: image and package.
package imagecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/image"
)

// Image returns the command "muster image".
func Image(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("image", "Manage boot images",
		`An image is a manifest and a set of files, all addressed by digest. Build one into a
directory, then add it to the control plane. Booters download the images that the boot
policy and boot records refer to.`,
		imageBuild(a), imageRebuild(a), imageAdd(a), imageLs(a), imageShow(a), imageRm(a))
	return cmdutil.WithRare(c, agentCmd(a))
}

func imageBuild(a *cmdutil.App) *cobra.Command {
	var o image.Options
	c := &cobra.Command{
		Use:   "build [DIR]",
		Short: "Build a Linux image from Debian packages",
		Long: `Build a Linux image from Debian's packages. It has three parts: the kernel, an
initrd with muster-host and the disk tools, and a root file system with systemd.
The build needs apt, a network (or the cache of an earlier build), kmod, and
mmdebstrap, which runs as root or in a user namespace.

The initrd has the kernel's storage and network drivers, their firmware, and
microcode for Intel and AMD processors. --module and --firmware add more. The
smaller --kernel cloud boots only virtual machines.

A node downloads the root file system once, verifies its hash and unpacks it on
its pool. Each image gets a root of its own. When a node changes to another image,
it keeps /var/lib, /srv and /home, and applies its declaration again. Everything
else stays behind in the old root.

--step adds a program of yours, which an admin can run on a machine before its
approval. Its directory has step.yaml and the programs check and run. Any host on
the boot network can download an image, so keep secrets out of it.

--initrd-only leaves out the root file system, and with --zfs none needs neither
mmdebstrap nor root. Such an image can set up a machine, but its nodes cannot
apply declarations or run modules, and its rescue mode has only a basic shell.

The image supports btrfs and ZFS pools. OpenZFS is compiled from Debian's source in
a temporary root, which takes about 10 CPU minutes once per kernel, and only for
this machine's architecture. --zfs none skips that if you use only btrfs.

The image and its nodes use the release, its updates and its security archive.
With --mirror http://HOST/debian, the security archive is expected at
http://HOST/debian-security; --security-mirror names another place.

The same packages produce the same bytes; pin them with --mirror and a dated
archive from snapshot.debian.org. Building a root file system for another
architecture requires the package qemu-user-static.`,
		Example: `  muster image build
  muster image build ./serving --package tcpdump --package rsync
  muster image build ./extra --module ib_ipoib --firmware firmware-qlogic --firmware ./aic94xx-seq.fw
  muster image build ./small --initrd-only --arch amd64,arm64 --zfs none
  muster image build ./metal --zfs none
  muster image add ./metal`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) > 0 {
				o.Out = a.Abs(args[0])
			}
			o.Firmware, o.Steps = absFirmware(a, o.Firmware), absPaths(a, o.Steps)
			o.Progress = a.Stderr
			defer a.BeginStage("building the image")()
			dir, err := image.Build(c.Context(), o)
			if err != nil {
				return withTempDirHint(err)
			}
			i, _, err := image.ReadDir(dir)
			if err != nil {
				return err
			}
			return a.PrintResultf(map[string]any{"directory": dir, "image": i},
				"image %s (%s) written to %s; to upload it: muster image add %s", i.Name, display.Size(display.ImageSize(i)), dir, dir)
		},
	}
	f := c.Flags()
	f.StringVar(&o.Name, "name", "", "image name (default linux-FLAVOR-KERNELVERSION)")
	f.StringSliceVar(&o.Arches, "arch", []string{"amd64"}, "architectures to include in the image: amd64, arm64")
	cmdutil.ChoiceVar(c, &o.Kernel, "kernel", "generic",
		"kernel flavor (cloud supports only virtual machines; generic also supports real hardware)", "cloud", "generic")
	cmdutil.ChoiceVar(c, &o.Release, "release", image.DefaultRelease, "Debian release", image.Releases...)
	f.StringSliceVar(&o.Modules, "module", nil, "kernel module to add to the initrd and load at boot (repeatable)")
	f.StringArrayVar(&o.Firmware, "firmware", nil, "firmware to add: a Debian package, or the path (with a slash) of a file or directory (repeatable)")
	cmdutil.ChoiceVar(c, &o.ZFS, "zfs", "openzfs", "ZFS implementation (none supports only btrfs pools; fuse is for tests)", "openzfs", "none", "fuse")
	f.StringVar(&o.Host, "host", "", "static muster-host binary to include (default: the one next to this program)")
	f.BoolVar(&o.InitrdOnly, "initrd-only", false, "leave out the root file system; nodes of such an image cannot apply declarations")
	f.StringSliceVar(&o.RootPackages, "package", nil, "extra package for the root file system (repeatable)")
	f.StringArrayVar(&o.Steps, "step", nil, "directory of a step to add; see muster machine step (repeatable)")
	f.StringVar(&o.Mirror, "mirror", "", "Debian mirror to download packages from (default: this host's apt sources)")
	f.StringVar(&o.SecurityMirror, "security-mirror", "",
		`mirror of the security archive, or "none" to build without any updates (default: debian-security beside --mirror)`)
	cmdutil.ChoiceVar(c, &o.Compress, "compression", "zstd", "compression format", "zstd", "gzip")
	f.StringArrayVar(&o.Args, "kernel-arg", nil, "extra kernel argument (repeatable)")
	f.StringVar(&o.Cache, "cache", "", "download cache directory (default: the user's cache directory)")
	a.CompleteWith(c, cmdutil.Files(), "--host", "--step")
	return cmdutil.LinuxOnly(c)
}

// addImage uploads the image in dir.
func addImage(ctx context.Context, a *cmdutil.App, f api.Fleet, dir string, o importFlags) error {
	defer a.BeginStage("adding the image")()
	i, err := UploadFiles(ctx, a, f, dir)
	if err != nil {
		return err
	}
	if o.name != "" {
		// An image's digest covers its name, so renaming the image invalidates the digest in the manifest.
		i.Name, i.Digest = o.name, ""
	}
	previous, _ := f.Image(ctx, i.Name) // an error only suppresses the warning below
	if i, err = f.AddImage(ctx, i, o.replace); err != nil {
		return err
	}
	if previous.Digest != "" && previous.Digest != i.Digest {
		a.Warn(a.Stderr, "the name %s no longer refers to image %s; machines that use that image keep it", i.Name, display.ShortDigest(previous.Digest))
	}
	for _, v := range i.Variants {
		system := cmdutil.OrZero(v.System)
		for _, text := range system.Obstacles {
			a.Warn(a.Stderr, "no setup will accept this image: %s", text)
		}
		for _, text := range system.Unchecked {
			a.Warn(a.Stderr, "unchecked: %s", text)
		}
	}
	return a.PrintResultf(i, "image %s added, %s", i.Name, i.Digest)
}

// UploadFiles uploads the files of the image in dir, and returns its manifest for AddImage.
func UploadFiles(ctx context.Context, a *cmdutil.App, f api.Fleet, dir string) (api.Image, error) {
	i, blobs, err := image.ReadDir(dir)
	if err != nil {
		return i, err
	}
	for _, file := range image.Files(i) {
		if err := uploadBlob(ctx, a, f, file.Role, file.Digest, file.Size, blobs.Open); err != nil {
			return i, err
		}
	}
	return i, nil
}

// uploadBlob uploads a file unless the control plane already has it. label is the file's name in messages.
func uploadBlob(ctx context.Context, a *cmdutil.App, f api.Fleet, label, digest string, size int64, open func(digest string) (*os.File, error)) error {
	exists, err := f.HasBlob(ctx, digest)
	// If the control plane is unavailable, try the upload anyway, to learn the cause, such as a full disk.
	// The response to HasBlob has no body, whereas the response to an upload explains the error.
	if err != nil && !api.IsCode(err, api.CodeUnavailable) {
		return err
	}
	if exists {
		fmt.Fprintf(a.Stderr, "%s (%s) already uploaded\n", label, display.Size(size))
		return nil
	}
	r, err := open(digest)
	if err != nil {
		return err
	}
	defer r.Close()
	fmt.Fprintf(a.Stderr, "uploading %s, %s\n", label, display.Size(size))
	bar := cmdutil.NewProgressBar(a, "uploading "+label)
	defer bar.Finish()
	if !a.Terminal {
		return f.PutBlob(ctx, digest, size, r)
	}
	return f.PutBlob(ctx, digest, size, &progressReader{ReadSeeker: r, show: func(done int64) { bar.Show("uploading", done, size) }})
}

func imageLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List images",
		Example: `  muster image ls`,
		RunE: cmdutil.List[api.Image]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.Image, error) {
				return api.All(ctx, f.Images, api.ImageFilter{})
			},
			Columns: []string{"NAME", "KIND", "ARCH", "SIZE", "DIGEST", "ADDED", "COMMENT"},
			Wide:    []string{"FULL DIGEST"},
			Row: func(i api.Image) []any {
				var archs []string
				for _, v := range i.Variants {
					archs = append(archs, v.Arch)
				}
				return []any{display.ImageName(i), i.Kind, strings.Join(archs, " "), display.Size(display.ImageSize(i)),
					display.ShortDigest(i.Digest), i.AddedAt, cmdutil.Plain(i.Comment), i.Digest}
			},
			Empty: "no images found; run muster image build, then muster image add DIR",
		}.Run(a),
	}
}

func imageShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "show IMAGE",
		Short:   "Show an image by name or digest",
		Example: `  muster image show debian-13-3`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			i, err := f.Image(c.Context(), args[0])
			if err != nil {
				return err
			}
			var outdated api.ImageUpdates
			if i.Build != nil {
				if outdated, err = f.ImageUpdates(c.Context(), i.Digest); err != nil {
					return err
				}
			}
			return a.PrintResult(shownImage{i, outdated}, func(w io.Writer) {
				a.PrintFields(w, "name", display.ImageName(i), "kind", i.Kind, "digest", i.Digest, "added", i.AddedAt, "comment", i.Comment)
				if i.Build != nil && len(i.Build.Steps) > 0 {
					a.PrintFields(w, "steps", strings.Join(i.Build.Steps, ", "))
				}
				for _, v := range i.Variants {
					fmt.Fprintln(w)
					zfs := cmp.Or(v.ZFS, new(api.ZFSImplementation))
					fields := []any{"architecture", v.Arch, "zfs", zfs.String(), "arguments", strings.Join(v.Args, " ")}
					if d := v.Disk; d != nil {
						fields = append(fields, "firmware", strings.Join(d.Firmware, ", "), "disk size", display.Size(d.Size), "disk digest", d.Digest)
						for _, fact := range explain.ImageFacts(v) {
							fields = append(fields, fact.Name, fact.Value)
						}
					}
					a.PrintFields(w, fields...)
					rows := make([][]any, len(v.Files))
					for n, file := range v.Files {
						rows[n] = []any{file.Role, display.Size(file.Size), file.Digest}
					}
					a.PrintTable(w, []string{"FILE", "SIZE", "DIGEST"}, rows)
				}
				printOutdated(a, w, i, outdated)
			})
		}),
	}
}

func imageRm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rm IMAGE",
		Short: "Remove an unused image",
		Long: `Remove an image that is no longer referenced. Files that no other image uses are
deleted too.

A name stands for its image and for those that it replaced. A digest stands for one image.`,
		Example:     `  muster image rm debian-13-2`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveImage(ctx, args[0]) }
			return a.Remove(c, "remove image "+args[0], remove,
				map[string]string{"name": args[0], "removed": "true"}, "image %s removed", args[0])
		}),
	}
}

// A progressReader reports its position after each read. It can seek, so that an upload can be
// repeated.
type progressReader struct {
	io.ReadSeeker
	show func(done int64)
}

func (r *progressReader) Read(p []byte) (int, error) {
	n, err := r.ReadSeeker.Read(p)
	if position, seekErr := r.Seek(0, io.SeekCurrent); seekErr == nil && n > 0 {
		r.show(position)
	}
	return n, err
}
