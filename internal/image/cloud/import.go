// Package cloud imports the cloud images of distributions. It is apart from package image, so that the booter
// links no readers of archives and file systems.
package cloud

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/klauspost/compress/zstd"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/image/rootfs"
	"muster.internal/internal/sys/diskspace"
)

// A Source describes a distribution's cloud image to import.
type Source struct {
	From string // a raw or qcow2 file, which may be compressed, or its http or https URL
	Out  string // output image directory
	Name string // default: the file's name without its extension
	Arch string // default: that of the image's boot loader
	// Checksum is the SHA-256 or SHA-512 hash of the file, in hex. A URL requires it.
	Checksum string
	// Progress, if set, is told how many bytes of each step are done. total is -1 if unknown.
	Progress func(step string, done, total int64)
	// KeepReserve makes the import fail with a *diskspace.ReserveError rather than use up the space that
	// must stay free on the disk that holds Out.
	KeepReserve bool
}

// Import creates an image directory from a cloud image. It stores the raw disk,
// compressed with zstd, so that machines never parse qcow2.
func Import(ctx context.Context, s Source) (api.Image, error) {
	i, err := s.importImage(ctx)
	if err != nil {
		return api.Image{}, fmt.Errorf("cannot import %s: %w", describeSource(s.From), err)
	}
	return i, nil
}

func (s Source) importImage(ctx context.Context) (i api.Image, err error) {
	s.Name = cmp.Or(s.Name, defaultName(s.From))
	if !api.ValidStamp(s.Name) {
		return i, fmt.Errorf("%.80q is not an image name; use --name with at most 64 letters, digits, dots, hyphens and underscores", s.Name)
	}
	if image.IsDir(s.Out) {
		return i, fmt.Errorf("%s already contains an image; choose another directory", s.Out)
	}
	file, size, release, err := s.open(ctx)
	if err != nil {
		return i, err
	}
	defer release()
	if _, err := os.Stat(s.Out); err != nil {
		defer os.Remove(s.Out) // this removes the new directory only if the import has failed and left it empty
	}
	if err := os.MkdirAll(s.Out, 0o755); err != nil {
		return i, err
	}
	if s.KeepReserve { // fail early; the child process also checks before each write
		if err := diskspace.Check(s.Out, 1); err != nil {
			return i, err
		}
	}
	scratch, err := os.MkdirTemp(s.Out, "partial-")
	if err != nil {
		return i, err
	}
	defer os.RemoveAll(scratch)
	c := &conversion{Source: s, Size: size, Scratch: scratch}
	// Convert the file in a child process.
	c.From = sharedPath(file.Name())
	if _, err := (job{Disk: c}).run(ctx, TimeLimit, s.Progress); err != nil {
		return i, err
	}
	i, _, err = image.ReadDir(s.Out)
	return i, err
}

// A conversion is the part of an import that runs in the child process. Its From is always a local file.
type conversion struct {
	Source
	Size int64 // of the file
	// Scratch is the directory for temporary files. The parent removes it, because the child may be killed.
	Scratch string
}

// run writes the image directory.
func (s conversion) run(ctx context.Context) error {
	file, err := os.Open(s.From)
	if err != nil {
		return err
	}
	defer file.Close()
	size := s.Size
	unpacked, err := s.unpack(ctx, file, size)
	if err != nil {
		return err
	}
	if unpacked != nil {
		defer unpacked.Close()
		file, size = unpacked.File, unpacked.size
	}
	disk, err := openVirtualDisk(file, size)
	if err != nil {
		return err
	}
	boot, err := inspectDisk(disk)
	if err != nil {
		return err
	}
	v := api.ImageVariant{Disk: &api.DiskImage{Size: disk.Size(), Firmware: boot.firmware, EFIVolume: boot.efiVolume}}
	if v.Arch, err = chooseArch(s.Arch, boot.arches); err != nil {
		return err
	}
	if boot.sectorSize != sectorSize {
		v.Disk.SectorSize = int(boot.sectorSize)
	}
	if v.Disk.Contents, err = listContents(disk); err != nil {
		return err
	}
	if v.System, err = rootfs.Describe(ctx, disk); err != nil {
		return err
	}
	compressed, err := s.compress(ctx, disk, v.Disk)
	if err != nil {
		return err
	}
	v.Files = []api.ImageFile{compressed}
	_, err = image.WriteDir(s.Out, api.Image{Name: s.Name, Kind: api.CloudImage, Variants: []api.ImageVariant{v}})
	return err
}

// chooseArch returns an image's architecture, given the operator's choice and the
// architectures for which the image has a boot loader.
func chooseArch(chosen string, found []string) (string, error) {
	supported := slices.DeleteFunc(slices.Clone(found),
		func(a string) bool { return !slices.Contains(image.Arches, a) })
	names := strings.Join(found, " and ")
	switch {
	case len(supported) == 0:
		return "", fmt.Errorf("its boot loader is for %s; muster supports only %s", names,
			strings.Join(image.Arches, " and "))
	case chosen != "" && !slices.Contains(found, chosen):
		return "", fmt.Errorf("its boot loader is for %s, not %s; download the %[2]s image, or leave out --arch", names, chosen)
	case chosen != "":
		return chosen, nil
	case len(supported) == 1:
		return supported[0], nil
	}
	return "", errors.New("it has boot loaders for several architectures; specify --arch")
}

// compress stores a disk as a blob in the output directory, and sets raw.Digest.
func (s conversion) compress(ctx context.Context, disk *io.SectionReader, raw *api.DiskImage) (f api.ImageFile, err error) {
	blobs, err := image.OpenBlobs(filepath.Join(s.Out, image.BlobsName))
	if err != nil {
		return f, err
	}
	tmp, err := os.CreateTemp(s.Scratch, "partial-")
	if err != nil {
		return f, err
	}
	defer tmp.Close()
	rawHash, fileHash := sha256.New(), sha256.New()
	var out io.Writer = tmp
	if s.KeepReserve {
		out = diskspace.Writer(s.Out, tmp)
	}
	// zstd's window size bounds the memory that a machine needs to decompress.
	z, err := zstd.NewWriter(io.MultiWriter(out, fileHash), zstd.WithWindowSize(8<<20))
	if err != nil {
		return f, err
	}
	_, err = s.copyStep(ctx, "converting", io.MultiWriter(z, rawHash), disk, disk.Size())
	if err != nil {
		z.Close()
		return f, err
	}
	if err := z.Close(); err != nil {
		return f, err
	}
	raw.Digest = "sha256:" + hex.EncodeToString(rawHash.Sum(nil))
	f = api.ImageFile{Role: image.DiskRole, Digest: "sha256:" + hex.EncodeToString(fileHash.Sum(nil))}
	if f.Size, err = tmp.Seek(0, io.SeekCurrent); err != nil {
		return f, err
	}
	path, err := blobs.Path(f.Digest)
	if err := errors.Join(err, tmp.Chmod(0o644), tmp.Sync(), tmp.Close()); err != nil {
		return f, err
	}
	return f, os.Rename(tmp.Name(), path)
}

// copyStep copies src to dst, reports progress, and stops when ctx is done.
func (s Source) copyStep(ctx context.Context, step string, dst io.Writer, src io.Reader,
	total int64) (done int64, err error) {
	buffer := make([]byte, 1<<20)
	for {
		// The wrapper hides any ReadFrom method of dst, so that CopyBuffer uses the buffer.
		n, err := io.CopyBuffer(struct{ io.Writer }{dst}, io.LimitReader(src, int64(len(buffer))), buffer)
		done += n
		if err != nil {
			return done, err
		}
		if err := ctx.Err(); err != nil {
			return done, err
		}
		if n == 0 {
			return done, nil
		}
		if s.Progress != nil {
			s.Progress(step, done, total)
		}
	}
}

// otherFormats lists the signatures of files that are mistaken for cloud images.
var otherFormats = []struct{ magic, problem string }{
	{"KDMV", "it is a VMDK file; download the qcow2 or raw image, or convert it with qemu-img"},
	{"vhdxfile", "it is a VHDX file; download the qcow2 or raw image, or convert it with qemu-img"},
	{"conectix", "it is a VHD file; download the qcow2 or raw image, or convert it with qemu-img"},
}

// openVirtualDisk returns the disk that a raw or qcow2 file represents. Guessing the format from the content
// is safe here, because openQcow2 refuses an image that refers to other files.
func openVirtualDisk(file io.ReaderAt, size int64) (*io.SectionReader, error) {
	head := make([]byte, sectorSize)
	if n, err := file.ReadAt(head, 0); n < len(head) {
		if err == io.EOF {
			return nil, fmt.Errorf("it has only %d bytes, so it is truncated or not a disk image; download it again", size)
		}
		return nil, err
	}
	for _, f := range otherFormats {
		if bytes.HasPrefix(head, []byte(f.magic)) {
			return nil, errors.New(f.problem)
		}
	}
	if bytes.HasPrefix(head, []byte(qcow2Magic)) {
		return openQcow2(file, size, head)
	}
	return io.NewSectionReader(file, 0, size), nil
}
