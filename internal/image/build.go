package image

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"muster.internal/api"
	"muster.internal/internal/sys/dirowner"
)

// Options describe the Linux image to build. The zero value builds an image for
// virtual machines, with a root file system, into the directory NAME.
type Options struct {
	Name   string   // image name; default linux-FLAVOR-KERNELVERSION
	Out    string   // output directory; default: the image name
	Arches []string // one variant per architecture; default amd64
	// Release is one of Releases. The default is DefaultRelease, whatever this system runs.
	Release string
	Kernel  string // flavor: "cloud" (default; virtual machines) or "generic" (also real hardware)
	// Modules names kernel modules to add to the initrd and to load at every boot.
	Modules []string
	// Firmware names Debian packages, and paths (with a slash) of files or directories,
	// whose firmware is added to the initrd and the root file system.
	Firmware []string
	// ZFS is "openzfs", "none" (the default) or, for tests, "fuse". OpenZFS is compiled
	// once per kernel. With "fuse", an architecture for which Debian has no zfs-fuse gets no ZFS.
	ZFS string
	// Host is the path of the static muster-host binary, used for the architecture that
	// it was built for. By default, Build looks for muster-host or muster-host-ARCH
	// next to the running program, and otherwise compiles it if run in muster's source
	// tree.
	Host string
	// InitrdOnly leaves out the root file system (Debian with systemd, the agent
	// and RootPackages). Such an image can set up a machine, but its nodes cannot
	// apply declarations.
	InitrdOnly   bool
	RootPackages []string
	// Steps lists the directories of the operator's steps. Each has the file step.yaml and the programs
	// check and run, and may have other files.
	Steps []string
	Mirrors
	Compress string   // "zstd" (default) or "gzip"
	Args     []string // kernel arguments, appended to the defaults
	Cache    string   // default: muster/image in the user's cache directory
	// Progress receives one line per step. It may be nil.
	Progress io.Writer

	arch       string // architecture of the variant being built
	zfsModules string // directory of the variant's OpenZFS kernel modules
	steps      builtSteps
}

// defaultArgs returns the kernel arguments of every Linux image: consoles on the screen
// and the first serial port (the last one becomes /dev/console), and a reboot after a
// kernel panic.
func defaultArgs(arch string) []string {
	return []string{"console=tty0", "console=" + archInfo[arch].serial + ",115200n8", "panic=10", "quiet", "random.trust_cpu=on"}
}

// Build creates an image directory and returns its path. It needs apt, a network or a
// populated cache, and mmdebstrap unless o.InitrdOnly is set.
func Build(ctx context.Context, o Options) (string, error) {
	if err := o.validateAndDefault(); err != nil {
		return "", err
	}
	// The directory is created only after minutes of work. Its default name is not known yet, so any name will do.
	if err := dirowner.Check(cmp.Or(o.Out, o.Name, "unnamed")); err != nil {
		return "", err
	}
	logf := func(format string, args ...any) { fmt.Fprintf(o.Progress, format+"\n", args...) }
	if err := o.checkSources(ctx, logf); err != nil {
		return "", err
	}
	unlock, err := lockCache(ctx, o.Cache, logf)
	if err != nil {
		return "", err
	}
	defer unlock()
	var all []*variantInputs
	for _, arch := range o.Arches {
		v, err := o.fetchInputs(ctx, arch, logf)
		if err != nil {
			return "", err
		}
		all = append(all, v)
	}
	if o.Name == "" {
		o.Name = defaultName(all[0].version)
		if len(all) > 1 {
			o.Name = strings.TrimSuffix(o.Name, "-"+o.Arches[0])
		}
	}
	if o.Out == "" {
		o.Out = o.Name
	}
	return o.Out, o.writeImage(all, logf)
}

// defaultName returns the image name for a kernel version. Debian 13's versions contain
// a plus sign, which names cannot.
func defaultName(version string) string { return "linux-" + strings.ReplaceAll(version, "+", "-") }

// variantInputs holds the inputs for building an image's variant for one architecture.
type variantInputs struct {
	Options  // a copy in which arch and ZFS are set for this variant
	host     string
	debs     []deb
	root     string // directory of the unpacked packages
	version  string // kernel version
	drivers  drivers
	loaders  tree   // boot loaders for booting from disk, to add to the root file system; may be empty
	rootDebs []deb  // the packages in rootfs; they have only names and versions
	rootfs   string // root file system archive; empty if there is none
}

// fetchInputs downloads or builds the inputs of an image's variant for one
// architecture.
func (o Options) fetchInputs(ctx context.Context, arch string, logf func(string, ...any)) (*variantInputs, error) {
	o.arch = arch
	if o.ZFS == "fuse" && !archInfo[arch].hasZFSFuse {
		logf("Debian has no zfs-fuse for %s; that variant has no ZFS", arch)
		o.ZFS = "none"
	}
	v := &variantInputs{Options: o}
	var err error
	if v.host, err = findHost(ctx, o, logf); err != nil {
		return nil, err
	}
	if err := checkStatic(v.host, arch); err != nil {
		return nil, err
	}
	packages := []string{"busybox-static", "kmod", "btrfs-progs", "mdadm", "nvme-cli", "hdparm", "sg3-utils", "smartmontools"}
	packages = append(packages, zfsPackages[o.ZFS]...)
	a := &apt{work: o.Cache, release: o.Release, arch: arch, archives: o.aptSources, logf: logf}
	var kernel string
	if v.debs, kernel, err = a.fetch(ctx, kernelFlavors[o.Kernel].meta+arch, packages); err != nil {
		return nil, err
	}
	v.version = strings.TrimPrefix(kernel, "linux-image-")
	if o.ZFS == "openzfs" {
		if v.zfsModules, err = v.buildOpenZFS(ctx, a); err != nil {
			return nil, err
		}
	}
	if v.root, err = a.unpack(ctx, v.debs); err != nil {
		return nil, err
	}
	if v.drivers, err = v.fetchDrivers(ctx, a); err != nil {
		return nil, err
	}
	if !o.InitrdOnly {
		v.loaders = o.fetchDiskLoaders(ctx, logf)
		v.rootfs, err = v.makeRoot(ctx, a, logf)
	}
	return v, err
}

// validateAndDefault fills in the defaults, validates the options, and checks that the build tools are installed.
func (o *Options) validateAndDefault() error {
	if o.Progress == nil {
		o.Progress = io.Discard
	}
	if len(o.Arches) == 0 {
		o.Arches = []string{"amd64"}
	}
	o.Kernel = cmp.Or(o.Kernel, "cloud")
	o.Compress = cmp.Or(o.Compress, "zstd")
	o.ZFS = cmp.Or(o.ZFS, "none")
	o.Release = cmp.Or(o.Release, DefaultRelease)
	if !slices.Contains(Releases, o.Release) {
		return fmt.Errorf("release %q is not one of %s", o.Release, strings.Join(Releases, ", "))
	}
	var err error
	if o.Cache, err = cacheDir(o.Cache); err != nil {
		return err
	}
	for n, arch := range o.Arches {
		if _, ok := archInfo[arch]; !ok || slices.Contains(o.Arches[:n], arch) {
			return fmt.Errorf("architecture %q is not one of %s, each at most once", arch, strings.Join(Arches, ", "))
		}
		if err := o.checkOpenZFSArch(arch); err != nil {
			return err
		}
	}
	if _, ok := kernelFlavors[o.Kernel]; !ok {
		return fmt.Errorf("kernel %q is not one of cloud, generic", o.Kernel)
	}
	if _, ok := zfsPackages[o.ZFS]; !ok {
		return fmt.Errorf("zfs %q is not one of openzfs, none, fuse", o.ZFS)
	}
	if !slices.Contains([]string{"zstd", "gzip"}, o.Compress) {
		return fmt.Errorf("compression %q is not one of zstd, gzip", o.Compress)
	}
	if o.Name != "" && !api.ValidStamp(o.Name) {
		return fmt.Errorf("%q is not an image name: use at most 64 letters, digits, dots, hyphens and underscores", o.Name)
	}
	if len(o.RootPackages) > 0 && o.InitrdOnly {
		return errors.New("cannot add root packages to an initrd-only image: it has no root file system")
	}
	if len(o.Steps) > 0 && o.InitrdOnly {
		return errors.New("cannot add steps to an initrd-only image: they run in its root file system")
	}
	if o.steps, err = readSteps(o.Steps); err != nil {
		return err
	}
	for _, p := range o.RootPackages {
		if !packageName.MatchString(p) {
			return fmt.Errorf("%q is not the name of a package", p)
		}
	}
	for _, m := range o.Modules {
		if !moduleNameForm.MatchString(m) {
			return fmt.Errorf("%q is not the name of a kernel module; use a name such as mpi3mr, without a directory or .ko", m)
		}
	}
	for _, f := range o.Firmware {
		if isLocalFirmware(f) {
			if _, err := os.Stat(f); err != nil {
				return fmt.Errorf("cannot add firmware: %w; name a local file or directory, or a Debian package such as firmware-qlogic", err)
			}
		} else if !packageName.MatchString(f) {
			return fmt.Errorf("cannot add firmware %[1]q: it is not the name of a package; for a local file, write ./%[1]s", f)
		}
	}
	if o.Mirror != "" && !mirrorURL.MatchString(o.Mirror) {
		return fmt.Errorf("mirror %q is not an http or https URL", o.Mirror)
	}
	if s := o.SecurityMirror; s != "" && s != noSecurityMirror && !mirrorURL.MatchString(s) {
		return fmt.Errorf("security mirror %q is neither an http or https URL nor %q", s, noSecurityMirror)
	}
	for _, arg := range o.Args {
		if !api.ValidKernelArg(arg) {
			return fmt.Errorf("%q is not a valid kernel argument for a boot script", arg)
		}
	}
	if _, err := exec.LookPath("mmdebstrap"); err != nil && !o.InitrdOnly {
		return errors.New("cannot build the root file system: install the package mmdebstrap, " +
			"or use muster image build --initrd-only for an image that cannot apply declarations")
	}
	for _, tool := range []string{"apt-get", "apt-cache", "dpkg-deb"} {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("%s not found: building an image requires Debian or a derivative", tool)
		}
	}
	return nil
}

var (
	packageName    = regexp.MustCompile(`^[a-z0-9][a-z0-9.+-]+$`) // Debian policy 5.6.1
	moduleNameForm = regexp.MustCompile(`^\w[\w-]*$`)
	mirrorURL      = regexp.MustCompile(`^https?://[^\s\[\]#]+$`)
)

// cacheDir returns the absolute path of the download cache.
func cacheDir(named string) (string, error) {
	if named == "" {
		c, err := os.UserCacheDir()
		if err != nil {
			return "", fmt.Errorf("cannot locate the package cache: %w; specify a cache directory", err)
		}
		named = filepath.Join(c, "muster", "image")
	}
	return filepath.Abs(named)
}

// packageSummary lists an image's main packages, omitting libraries to fit the
// manifest's comment limit.
func packageSummary(all []*variantInputs) string {
	var parts []string
	for _, v := range all {
		for _, d := range v.debs {
			part := d.name + " " + d.version
			if !strings.HasPrefix(d.name, "lib") && !strings.HasPrefix(d.name, "gcc-") && !slices.Contains(parts, part) {
				parts = append(parts, part)
			}
		}
	}
	return strings.Join(parts, ", ")
}

// writeImage writes the variants' files and the manifest to o.Out, and deletes the blobs of any previous image there.
func (o *Options) writeImage(all []*variantInputs, logf func(string, ...any)) error {
	if err := dirowner.MkdirAll(o.Out, 0o755); err != nil {
		return err
	}
	// Remove the manifest first, so that the directory is not a valid image until the
	// new one is complete.
	if err := os.Remove(filepath.Join(o.Out, manifestName)); err != nil && !os.IsNotExist(err) {
		return err
	}
	blobs, err := OpenBlobs(filepath.Join(o.Out, BlobsName))
	if err != nil {
		return err
	}
	i := api.Image{Name: o.Name, Kind: api.LinuxImage, Comment: packageSummary(all), Build: o.record()}
	for _, v := range all {
		v.Name = o.Name
		variant, err := v.write(blobs, filepath.Join(o.Out, BlobsName, tempPrefix+"initrd"), logf)
		if err != nil {
			return err
		}
		i.Variants = append(i.Variants, variant)
	}
	if i, err = WriteDir(o.Out, i); err != nil {
		return err
	}
	files := Files(i)
	isInImage := func(digest string) bool {
		return slices.ContainsFunc(files, func(f api.ImageFile) bool { return f.Digest == digest })
	}
	if err := blobs.Sweep(isInImage); err != nil {
		return err
	}
	logf("image %s %s in %s", i.Name, i.Digest, o.Out)
	return nil
}

// write builds the initrd for one architecture at the temporary path tmp. It then adds the kernel, the
// initrd and any root file system to the blob store, and returns their description for the manifest.
func (g *variantInputs) write(blobs *Blobs, tmp string, logf func(string, ...any)) (api.ImageVariant, error) {
	args := slices.Concat(defaultArgs(g.arch), []string{api.VLANSupportArg}, g.Args)
	v := api.ImageVariant{Arch: g.arch, Args: args, ZFS: g.zfsImplementation(), LocalBoot: true, Packages: g.packageVersions()}
	t, err := buildInitrd(g.Options, g.root, g.version, g.host)
	if err != nil {
		return v, err
	}
	if err := g.addDrivers(t); err != nil {
		return v, err
	}
	g.steps.addList(t)
	if len(g.loaders) > 0 {
		t.addText(localBootMark, "")
	}
	t.addText(api.InitrdEndMark, "")
	defer os.Remove(tmp)
	if err := t.writeCompressed(tmp, g.drivers.microcode, g.Compress); err != nil {
		return v, err
	}
	memoryArg, err := t.memoryArg(tmp)
	if err != nil {
		return v, err
	}
	v.Args = append(v.Args, memoryArg)
	parts := []struct{ role, from string }{{"kernel", filepath.Join(g.root, "boot/vmlinuz-"+g.version)}, {"initrd", tmp}}
	if g.rootfs != "" {
		defer os.Remove(g.rootfs)
		parts = append(parts, struct{ role, from string }{"rootfs", g.rootfs})
	}
	for _, f := range parts {
		file, err := storeFile(blobs, f.role, f.from)
		if err != nil {
			return v, err
		}
		logf("%s %-7s %9d bytes  %s", g.arch, f.role, file.Size, file.Digest)
		v.Files = append(v.Files, file)
	}
	return v, nil
}

// writeCompressed writes an initrd to the given file. The initrd begins with earlyArchive, which is
// empty or an uncompressed cpio archive of CPU microcode. The tree t follows as a compressed cpio
// archive. The kernel unpacks both archives.
func (t tree) writeCompressed(file string, earlyArchive []byte, compress string) error {
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.Write(earlyArchive); err != nil {
		return err
	}
	var z io.WriteCloser
	if compress == "gzip" {
		z, err = gzip.NewWriterLevel(f, gzip.DefaultCompression)
	} else {
		// Use one goroutine, so that the output does not depend on the build machine.
		// The kernel's decoder accepts windows of up to 128 MiB; this level uses 8 MiB.
		z, err = zstd.NewWriter(f, zstd.WithEncoderLevel(zstd.SpeedBetterCompression), zstd.WithEncoderConcurrency(1))
	}
	if err != nil {
		return err
	}
	if err := t.writeCPIO(z); err != nil {
		return err
	}
	if err := z.Close(); err != nil {
		return err
	}
	return f.Close()
}

func storeFile(blobs *Blobs, role, from string) (api.ImageFile, error) {
	f, err := os.Open(from)
	if err != nil {
		return api.ImageFile{}, fmt.Errorf("the image's %s: %w", role, err)
	}
	defer f.Close()
	h := sha256.New()
	n, err := io.Copy(h, f)
	if err != nil {
		return api.ImageFile{}, fmt.Errorf("the image's %s: %w", role, err)
	}
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return api.ImageFile{}, err
	}
	file := api.ImageFile{Role: role, Digest: "sha256:" + hex.EncodeToString(h.Sum(nil)), Size: n}
	return file, blobs.Put(file.Digest, n, f)
}
