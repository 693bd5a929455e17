package image

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
)

const (
	openZFSSource = "zfs-dkms" // the Debian package, in contrib, with the modules' source
	openZFSCache  = "openzfs"  // subdirectory of the cache
)

// An openZFSBuild compiles the OpenZFS kernel modules for one kernel. Debian ships only
// their source, because their license (CDDL) is not compatible with the kernel's.
type openZFSBuild struct {
	source  deb
	kernel  string // kernel release, such as 6.1.0-59-cloud-amd64
	arch    string
	suite   string
	sources []string // sources.list lines
	cache   string
	logf    func(format string, args ...any)
}

// buildOpenZFS returns the directory of the OpenZFS modules for the kernel of this variant (one
// architecture) of the image. It compiles them unless they are cached.
func (g *variantInputs) buildOpenZFS(ctx context.Context, a *apt) (string, error) {
	source, err := a.download(ctx, []string{openZFSSource})
	if err != nil {
		return "", err
	}
	sources, err := g.aptSources(ctx)
	if err != nil {
		return "", err
	}
	build := openZFSBuild{
		source:  source[0],
		kernel:  g.version,
		arch:    g.arch,
		suite:   g.Release,
		sources: sources,
		cache:   g.Cache,
		logf:    a.logf,
	}
	return build.modules(ctx)
}

// checkOpenZFSArch fails early if OpenZFS is wanted for an architecture that this machine
// cannot compile for, and has nothing cached for.
func (o *Options) checkOpenZFSArch(arch string) error {
	cached, _ := filepath.Glob(filepath.Join(o.Cache, openZFSCache, "*-"+arch))
	if o.ZFS == "openzfs" && arch != runtime.GOARCH && len(cached) == 0 {
		return foreignArchError(arch, o.Cache)
	}
	return nil
}

func foreignArchError(arch, cache string) error {
	return fmt.Errorf("cannot compile OpenZFS for %[1]s on this %[2]s machine: use muster image build --zfs none for btrfs pools, "+
		"or build the image on an %[1]s machine; to combine architectures, then copy the entries of its OpenZFS cache to %[3]s",
		arch, runtime.GOARCH, filepath.Join(cache, openZFSCache))
}

// zfsImplementation returns the name and version of the ZFS implementation among g's packages, for
// the image's manifest.
func (g *variantInputs) zfsImplementation() *api.ZFSImplementation {
	byPackage := map[string]api.ZFSName{"zfsutils-linux": api.OpenZFS, "zfs-fuse": api.ZFSFuse}
	for _, d := range g.debs {
		if name, ok := byPackage[d.name]; ok {
			version, _, _ := strings.Cut(d.version, "-") // without Debian's revision
			return &api.ZFSImplementation{Name: name, Version: version}
		}
	}
	return &api.ZFSImplementation{Name: api.NoZFS}
}

// addOpenZFSSupport adds what zpool create needs: the list of features to enable, and a
// udev daemon to acknowledge new partitions.
func (t tree) addOpenZFSSupport(root string) error {
	const features = "usr/share/zfs/compatibility.d/openzfs-2.1-linux"
	from, err := resolveInRoot(root, filepath.Join(root, features))
	if err != nil {
		return fmt.Errorf("adding OpenZFS's list of features: %w", err)
	}
	t.addFile(features, from, 0o644)
	t.addSymlink("lib/systemd/systemd-udevd", "../../bin/udevadm")
	// OpenZFS considers a partition ready once udev has created any link to it, so one minimal rule is
	// enough. Debian's rules would also probe disks and reread their partition tables.
	t.addText("lib/udev/rules.d/60-openzfs.rules", `SUBSYSTEM=="block", SYMLINK+="disk/by-name/%k"`+"\n")
	return nil
}

// dir returns the cache directory of this build's modules. The directory exists only once it is complete.
func (b openZFSBuild) dir() string {
	return filepath.Join(b.cache, openZFSCache, b.source.version+"_"+b.kernel)
}

// modules returns the directory of the compiled modules, and compiles them unless they
// are cached. The caller holds the cache's lock.
func (b openZFSBuild) modules(ctx context.Context) (string, error) {
	dir := b.dir()
	if _, err := os.Stat(dir); err == nil {
		if err := checkOpenZFS(dir, b.kernel); err != nil {
			return "", fmt.Errorf("cannot use the cached OpenZFS modules: %w; remove %s to compile them again", err, dir)
		}
		b.logf("using OpenZFS %s for %s from the cache", b.source.version, b.kernel)
		return dir, nil
	}
	if b.arch != runtime.GOARCH {
		return "", foreignArchError(b.arch, b.cache)
	}
	if _, err := exec.LookPath("mmdebstrap"); err != nil {
		return "", errors.New("cannot compile OpenZFS: install the package mmdebstrap, or use muster image build --zfs none for btrfs pools")
	}
	staging, log := dir+".part", dir+".log"
	if err := errors.Join(os.RemoveAll(staging), os.MkdirAll(staging, 0o755)); err != nil {
		return "", err
	}
	defer os.RemoveAll(staging)
	b.logf("compiling OpenZFS %s for %s, once per kernel; this takes about 10 CPU minutes (log: %s)", b.source.version, b.kernel, log)
	if err := b.compile(ctx, staging, log); err != nil {
		if ctx.Err() != nil {
			return "", ctx.Err()
		}
		return "", fmt.Errorf("cannot compile OpenZFS %s for %s: %w; see %s, or use muster image build --zfs none for btrfs pools",
			b.source.version, b.kernel, err, log)
	}
	if err := checkOpenZFS(staging, b.kernel); err != nil {
		return "", fmt.Errorf("cannot use the compiled OpenZFS modules: %w; see %s", err, log)
	}
	syncFileSystems() // otherwise a power failure could leave incomplete files under the final name
	return dir, os.Rename(staging, dir)
}

// openZFSScript runs in the build root with the kernel release and the number of jobs.
// It bypasses DKMS, which would sign the modules with a throwaway key. Leaving out debug
// information shortens both the compilation and configure's several hundred probes.
const openZFSScript = `set -eu
dpkg-deb -x /source.deb /source
cd /source/usr/src/zfs-*
headers=/lib/modules/$1
export MAKEFLAGS="CONFIG_DEBUG_INFO= CONFIG_DEBUG_INFO_BTF_MODULES=" TEST_JOBS=$2
echo "step: probing the kernel's interfaces"
./configure --disable-dependency-tracking --prefix=/usr --with-config=kernel --with-linux="$headers/source" --with-linux-obj="$headers/build"
echo "step: compiling about $(find module -name '*.c' ! -path '*/freebsd/*' | wc -l) files"
make -j"$2"
mkdir /modules
find module -name '*.ko' -exec cp -t /modules {} +
`

// compile runs openZFSScript in a temporary Debian root, so that nothing is installed
// on this machine, and copies the modules to the directory out.
func (b openZFSBuild) compile(ctx context.Context, out, logName string) error {
	log, err := os.Create(logName)
	if err != nil {
		return err
	}
	defer log.Close()
	args := []string{"--verbose", "--variant=apt", "--format=null", "--include=make,file,libc6-dev,gcc,kmod,perl,linux-headers-" + b.kernel,
		"--hook-dir=/usr/share/mmdebstrap/hooks/maybe-merged-usr"}
	for _, p := range excludedPaths {
		args = append(args, "--dpkgopt=path-exclude="+p)
	}
	for _, hook := range []string{
		"upload " + quoteHookPath(b.source.file) + " /source.deb",
		`chroot "$1" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin sh -c "$MUSTER_SCRIPT" sh ` + b.kernel + " " + strconv.Itoa(runtime.GOMAXPROCS(0)),
		"sync-out /modules " + quoteHookPath(out),
	} {
		args = append(args, "--customize-hook="+hook)
	}
	c := exec.CommandContext(ctx, "mmdebstrap", slices.Concat(args, []string{b.suite, "-"}, b.sources)...)
	// Debian 13's kernel headers depend on the kernel package. INITRD=No keeps that package from building
	// an initramfs when it is installed.
	c.Env = append(os.Environ(), "LC_ALL=C", "INITRD=No", "MUSTER_SCRIPT="+openZFSScript)
	// mmdebstrap unmounts and removes its temporary root only if its children end before it does, so a
	// cancellation must reach its whole process group.
	cancelAsGroup(c)
	c.WaitDelay = 2 * time.Minute
	output, err := c.StdoutPipe()
	if err != nil {
		return err
	}
	c.Stderr = c.Stdout
	if err := c.Start(); err != nil {
		return err
	}
	b.logf("OpenZFS: installing the compiler and the kernel's headers in a temporary root")
	cause := b.reportProgress(io.TeeReader(output, log))
	if err := c.Wait(); err != nil {
		return fmt.Errorf("%s (%w)", cause, err)
	}
	return nil
}

// quoteHookPath quotes a path for one of mmdebstrap's special hooks, which split their
// arguments like a shell.
func quoteHookPath(p string) string { return "'" + strings.ReplaceAll(p, "'", `'\''`) + "'" }

// buildError matches the errors of mmdebstrap, apt, configure and the compiler.
var buildError = regexp.MustCompile(`^E: |^configure: error: .|^\*\*\* .|:\d+: (fatal )?error: `)

// reportProgress reads the build's output to its end, logs its steps, and returns the
// first error message in it.
func (b openZFSBuild) reportProgress(output io.Reader) (cause string) {
	compiled := 0
	r := bufio.NewReader(output)
	for {
		line, err := r.ReadString('\n')
		line = strings.TrimSpace(line)
		switch {
		case strings.HasPrefix(line, "step: "):
			b.logf("OpenZFS: %s", strings.TrimPrefix(line, "step: "))
		case strings.HasPrefix(line, "CC [M]"):
			compiled++
			if compiled%25 == 0 {
				b.logf("OpenZFS: %d files compiled", compiled)
			}
		case cause == "" && buildError.MatchString(line):
			cause = strings.TrimPrefix(line, "E: ")
		}
		if err != nil {
			return cause
		}
	}
}

// checkOpenZFS returns an error unless dir holds zfs.ko, and all its modules were built for this kernel release.
func checkOpenZFS(dir, kernel string) error {
	m := modules{dir: kernel, path: map[string]string{}, infos: map[string]map[string][]string{}}
	// m is used only because addExternal rejects a module that was built for another kernel release.
	if err := m.addExternal(dir); err != nil {
		return err
	}
	_, err := os.Stat(filepath.Join(dir, "zfs.ko"))
	return err
}
