package image

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"crypto/sha1"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/sys/diskspace"
)

// A Platform describes a SmartOS platform to import as an image.
type Platform struct {
	From string   // platform directory, or a tar file of it, optionally gzipped
	Out  string   // output image directory
	Name string   // default: "smartos-" and the platform's build stamp
	Args []string // boot properties, as NAME=VALUE
	// KeepReserve makes the import fail with a *diskspace.ReserveError if it would use the free space
	// that package diskspace keeps in reserve on Out's disk.
	KeepReserve bool
}

// platformParts lists the platform files needed to boot, by the path that the kernel
// expects, with their roles.
var platformParts = []struct {
	path, role string
	needed     bool
	limit      int64 // bytes
}{
	{"i86pc/kernel/amd64/unix", "unix", true, 64 << 20},
	{"i86pc/amd64/boot_archive", "boot_archive", true, 4 << 30},
	{"i86pc/amd64/boot_archive.hash", "hash", false, 1 << 10},
}

// ErrNotPlatform means that the kernel or the boot archive is missing.
var ErrNotPlatform = errors.New("not a SmartOS platform")

// ImportPlatform creates an image directory from a SmartOS platform. The boot archive
// must match its hash file, which detects corruption but does not prove authenticity.
func ImportPlatform(p Platform) (api.Image, error) {
	none := api.Image{}
	if IsDir(p.Out) {
		return none, fmt.Errorf("%s already contains an image: choose another directory", p.Out)
	}
	blobs, err := OpenBlobs(filepath.Join(p.Out, BlobsName))
	if err != nil {
		return none, err
	}
	in := &platformImporter{blobs: blobs, keepReserve: p.KeepReserve, found: map[string]api.ImageFile{}}
	st, err := os.Stat(p.From)
	switch {
	case err != nil:
		return none, err
	case st.IsDir():
		err = in.readTree(os.DirFS(p.From))
	default:
		err = in.readTar(p.From)
	}
	if err != nil {
		return none, fmt.Errorf("%s: %w", p.From, err)
	}
	v := api.ImageVariant{Arch: "amd64", Args: p.Args}
	for _, part := range platformParts {
		f, ok := in.found[part.role]
		if !ok && part.needed {
			return none, fmt.Errorf("%s is %w: it has no %s; "+
				"for another system, import a raw or qcow2 image of a whole disk", p.From, ErrNotPlatform, part.path)
		}
		if ok {
			v.Files = append(v.Files, f)
		}
	}
	if in.hash != "" && in.hash != in.archive {
		return none, fmt.Errorf("%s is damaged: the SHA-1 of its boot archive is %s, but boot_archive.hash contains %s", p.From, in.archive, in.hash)
	}
	if p.Name == "" {
		p.Name = platformName(p.From, in.top)
	}
	return WriteDir(p.Out, api.Image{Name: p.Name, Kind: api.SmartOSImage, Variants: []api.ImageVariant{v}})
}

var buildStamp = regexp.MustCompile(`^\d{8}T\d{6}Z$`)

// platformName derives an image name from a build stamp, such as 20190228T233723Z. It looks for the
// stamp first in topDir, the directory that contains i86pc/ within the imported files, and then in the
// base name of the imported directory or tar file (importPath).
func platformName(importPath, topDir string) string {
	for _, s := range []string{topDir, filepath.Base(importPath)} {
		for _, w := range strings.FieldsFunc(s, func(r rune) bool { return r == '-' || r == '.' || r == '/' }) {
			if buildStamp.MatchString(w) {
				return "smartos-" + w
			}
		}
	}
	return "smartos"
}

// A platformImporter holds the state of one import.
type platformImporter struct {
	blobs         *Blobs
	keepReserve   bool
	found         map[string]api.ImageFile // by role
	top           string                   // path prefix before i86pc/
	hash, archive string                   // expected and actual SHA-1 of the boot archive
}

// matchPart returns the index of the element of platformParts whose path the given name ends with,
// and the directories that precede that path in the name.
func matchPart(name string) (part int, top string, ok bool) {
	name = path.Clean("/" + name)[1:]
	for i, p := range platformParts {
		if top, ok := strings.CutSuffix(name, p.path); ok && (top == "" || strings.HasSuffix(top, "/")) {
			return i, top, true
		}
	}
	return 0, "", false
}

func (in *platformImporter) readTree(tree fs.FS) error {
	return fs.WalkDir(tree, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && strings.Count(name, "/") > 6 {
			return fs.SkipDir // a platform's files are never this deep
		}
		i, top, ok := matchPart(name)
		if !ok || d.IsDir() {
			return nil
		}
		if !d.Type().IsRegular() {
			return fmt.Errorf("%s is not a regular file", name)
		}
		f, err := tree.Open(name)
		if err != nil {
			return err
		}
		defer f.Close()
		return in.storePart(i, top, f)
	})
}

func (in *platformImporter) readTar(file string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()
	b := bufio.NewReaderSize(f, 1<<20)
	var src io.Reader = b
	if magic, _ := b.Peek(2); bytes.Equal(magic, []byte{0x1f, 0x8b}) {
		z, err := gzip.NewReader(b)
		if err != nil {
			return err
		}
		defer z.Close()
		src = z
	}
	t := tar.NewReader(src)
	for {
		h, err := t.Next()
		switch {
		case err == io.EOF:
			return nil
		case err != nil:
			return fmt.Errorf("not a directory or a complete tar file: %w", err)
		}
		i, top, ok := matchPart(h.Name)
		if !ok || h.Typeflag == tar.TypeDir {
			continue
		}
		if h.Typeflag != tar.TypeReg && h.Typeflag != tar.TypeGNUSparse {
			return fmt.Errorf("%s is not a regular file", h.Name)
		}
		if err := in.storePart(i, top, t); err != nil {
			return err
		}
	}
}

// storePart validates and stores the file platformParts[i], whose content is read from r. topDir is the
// directory that contains i86pc/ within the imported files.
func (in *platformImporter) storePart(i int, topDir string, r io.Reader) error {
	p := platformParts[i]
	if _, twice := in.found[p.role]; twice {
		return fmt.Errorf("it contains %s twice: specify a single platform", p.path)
	}
	in.top = topDir
	tmp, err := os.CreateTemp(in.blobs.dir, tempPrefix)
	if err != nil {
		return err
	}
	defer os.Remove(tmp.Name())
	defer tmp.Close()
	blobHash, archiveHash := sha256.New(), sha1.New()
	var head bytes.Buffer
	var out io.Writer = tmp
	if in.keepReserve {
		out = diskspace.Writer(in.blobs.dir, tmp)
	}
	source := io.TeeReader(io.LimitReader(r, p.limit+1), &prefixWriter{&head, 128})
	n, err := io.Copy(io.MultiWriter(out, blobHash, archiveHash), source)
	switch {
	case err != nil:
		return fmt.Errorf("%s: %w", p.path, err)
	case n > p.limit:
		return fmt.Errorf("%s has more than %d bytes", p.path, p.limit)
	case n == 0:
		return fmt.Errorf("%s is empty", p.path)
	}
	switch p.role {
	case "unix":
		if !bytes.HasPrefix(head.Bytes(), []byte("\x7fELF")) {
			return fmt.Errorf("%s is not a kernel", p.path)
		}
	case "boot_archive":
		in.archive = hex.EncodeToString(archiveHash.Sum(nil))
	case "hash":
		in.hash = strings.ToLower(strings.TrimSpace(head.String()))
		if len(in.hash) != 2*sha1.Size || strings.Trim(in.hash, "0123456789abcdef") != "" {
			return fmt.Errorf("%s is not a SHA-1 of 40 hex digits", p.path)
		}
	}
	digest := "sha256:" + hex.EncodeToString(blobHash.Sum(nil))
	file, err := in.blobs.Path(digest)
	if err := errors.Join(err, tmp.Chmod(0o644), tmp.Sync()); err != nil {
		return err
	}
	in.found[p.role] = api.ImageFile{Role: p.role, Digest: digest, Size: n}
	return errors.Join(tmp.Close(), os.Rename(tmp.Name(), file))
}

// prefixWriter retains the first n bytes written to it.
type prefixWriter struct {
	b *bytes.Buffer
	n int
}

func (f *prefixWriter) Write(p []byte) (int, error) {
	if room := f.n - f.b.Len(); room > 0 {
		f.b.Write(p[:min(room, len(p))])
	}
	return len(p), nil
}

// IsPlatform reports whether name has the form of a platform: a directory, or a tar file
// that may be gzipped.
func IsPlatform(name string) bool {
	st, err := os.Stat(name)
	if err != nil {
		return false
	}
	if st.IsDir() {
		return true
	}
	f, err := os.Open(name)
	if err != nil {
		return false
	}
	defer f.Close()
	var src io.Reader = io.NewSectionReader(f, 0, 1<<20)
	if z, err := gzip.NewReader(f); err == nil {
		src = z
	}
	first, err := tar.NewReader(src).Next()
	return err == nil && !IsDiskEntry(first) // an archive that begins with a disk file is a cloud image
}
