package image

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/klauspost/compress/zstd"

	"muster.internal/api"
)

// DiskRole is the role of a cloud image's only file.
const DiskRole = "disk"

// A CloudSource describes a distribution's cloud image to import.
type CloudSource struct {
	From string // a raw or qcow2 file, which may be compressed, or its http or https URL
	Out  string // output image directory
	Name string // default: the file's name without its extension
	Arch string // default: that of the image's boot loader
	// Checksum is the SHA-256 or SHA-512 hash of the file, in hex. A URL requires it.
	Checksum string
	// Progress, if set, is told how many bytes of each step are done. total is -1 if unknown.
	Progress func(step string, done, total int64)
}

// A Describer is rootfs.Describe. It is passed in so that programs which only verify images, such as the
// booter, do not link the readers of file systems.
type Describer func(context.Context, *io.SectionReader) (*api.ImageSystem, error)

// ImportCloud creates an image directory from a cloud image. It stores the raw disk,
// compressed with zstd, so that machines never parse qcow2.
func ImportCloud(ctx context.Context, s CloudSource, describe Describer) (api.Image, error) {
	i, err := s.importImage(ctx, describe)
	if err != nil {
		return api.Image{}, fmt.Errorf("cannot import %s: %w", describeSource(s.From), err)
	}
	return i, nil
}

func (s CloudSource) importImage(ctx context.Context, describe Describer) (i api.Image, err error) {
	i = api.Image{Name: cmp.Or(s.Name, defaultCloudName(s.From)), Kind: api.CloudImage}
	if !api.ValidStamp(i.Name) {
		return i, fmt.Errorf("%.80q is not an image name; use --name with at most 64 letters, digits, dots, hyphens and underscores", i.Name)
	}
	if _, err := os.Lstat(filepath.Join(s.Out, manifestName)); !errors.Is(err, fs.ErrNotExist) {
		return i, fmt.Errorf("%s already contains an image; choose another directory", s.Out)
	}
	file, size, release, err := s.open(ctx)
	if err != nil {
		return i, err
	}
	defer release()
	if unpacked, err := s.unpack(ctx, file, size); err != nil {
		return i, err
	} else if unpacked != nil {
		defer unpacked.remove()
		file, size = unpacked.File, unpacked.size
	}
	disk, err := openVirtualDisk(file, size)
	if err != nil {
		return i, err
	}
	boot, err := inspectDisk(disk)
	if err != nil {
		return i, err
	}
	v := api.ImageVariant{Disk: &api.DiskImage{Size: disk.Size(), Firmware: boot.firmware, EFIVolume: boot.efiVolume}}
	if v.Arch, err = chooseArch(s.Arch, boot.arches); err != nil {
		return i, err
	}
	if boot.sectorSize != sectorSize {
		v.Disk.SectorSize = int(boot.sectorSize)
	}
	if v.Disk.Contents, err = listContents(disk); err != nil {
		return i, err
	}
	if v.System, err = describe(ctx, disk); err != nil {
		return i, err
	}
	compressed, err := s.compress(ctx, disk, v.Disk)
	if err != nil {
		return i, err
	}
	v.Files = []api.ImageFile{compressed}
	i.Variants = []api.ImageVariant{v}
	return writeDir(s.Out, i)
}

// chooseArch returns an image's architecture, given the operator's choice and the
// architectures for which the image has a boot loader.
func chooseArch(chosen string, found []string) (string, error) {
	supported := slices.DeleteFunc(slices.Clone(found), func(a string) bool { return !slices.Contains(Arches, a) })
	switch names := strings.Join(found, " and "); {
	case len(supported) == 0:
		return "", fmt.Errorf("its boot loader is for %s; muster supports only %s", names, strings.Join(Arches, " and "))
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
func (s CloudSource) compress(ctx context.Context, disk *io.SectionReader, raw *api.DiskImage) (f api.ImageFile, err error) {
	blobs, err := OpenBlobs(filepath.Join(s.Out, blobsName))
	if err != nil {
		return f, err
	}
	tmp, err := os.CreateTemp(blobs.dir, partial)
	if err != nil {
		return f, err
	}
	defer os.Remove(tmp.Name()) // no-op after a successful rename
	defer tmp.Close()
	rawHash, fileHash := sha256.New(), sha256.New()
	// The window bounds the memory that a machine needs to decompress.
	z, err := zstd.NewWriter(io.MultiWriter(tmp, fileHash), zstd.WithWindowSize(8<<20))
	if err != nil {
		return f, err
	}
	_, err = s.copyStep(ctx, "converting", io.MultiWriter(z, rawHash), disk, disk.Size())
	if err = cmp.Or(err, z.Close()); err != nil {
		return f, err
	}
	raw.Digest = "sha256:" + hex.EncodeToString(rawHash.Sum(nil))
	f = api.ImageFile{Role: DiskRole, Digest: "sha256:" + hex.EncodeToString(fileHash.Sum(nil))}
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
func (s CloudSource) copyStep(ctx context.Context, step string, dst io.Writer, src io.Reader, total int64) (done int64, err error) {
	buffer := make([]byte, 1<<20)
	for {
		n, err := io.CopyBuffer(struct{ io.Writer }{dst}, io.LimitReader(src, int64(len(buffer))), buffer)
		if err = cmp.Or(err, ctx.Err()); err != nil || n == 0 {
			return done + n, err
		}
		if done += n; s.Progress != nil {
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

// openVirtualDisk returns the disk that a raw or qcow2 file represents. Detecting the format
// is safe, because neither may refer to other files.
func openVirtualDisk(file io.ReaderAt, size int64) (*io.SectionReader, error) {
	head := make([]byte, sectorSize)
	if n, err := file.ReadAt(head, 0); n < len(head) && err == io.EOF {
		return nil, fmt.Errorf("it has only %d bytes, so it is truncated or not a disk image; download it again", size)
	} else if n < len(head) {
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

// verifyDisk validates the description of a variant's disk, which only a cloud image has.
func verifyDisk(field string, kind api.ImageKind, v api.ImageVariant) error {
	d := v.Disk
	switch {
	case (d != nil) != (kind == api.CloudImage):
		return api.Invalid(field+".disk", "must be set for a cloud image, and only for one")
	case d == nil && v.System != nil:
		return api.Invalid(field+".system", "must be set only for a cloud image")
	case d == nil:
		return nil
	case d.SectorSize != 0 && (d.SectorSize != 4096 || d.Size%4096 != 0):
		return api.Invalid(field+".disk.sector_size", "must be 4096 and divide the size, or be left out for 512")
	case len(d.Contents) > maxContents || slices.ContainsFunc(d.Contents, func(c api.Content) bool {
		return !areShortLines(c.Kind, c.Name, c.GUID, c.Stamp, c.Partition)
	}):
		return api.Invalid(field+".disk.contents", "must have at most %d entries, with short printable texts", maxContents)
	case v.System != nil && !isBounded(*v.System):
		return api.Invalid(field+".system",
			"must have short printable texts, and at most %d obstacles and unchecked parts", api.MaxImageNotes)
	case len(v.Args) > 0 || v.ZFS != nil:
		return api.Invalid(field, "a cloud image has neither args nor zfs")
	case d.Size <= 0 || d.Size%sectorSize != 0 || d.Size > maxDiskSize:
		return api.Invalid(field+".disk.size", "must be a positive multiple of 512 bytes, and at most 16 TiB")
	case !ValidDigest(d.Digest):
		return api.Invalid(field+".disk.digest", "%q is not \"sha256:\" followed by 64 hex digits", d.Digest)
	case !slices.Contains([]string{"bios", "uefi", "bios,uefi"}, strings.Join(d.Firmware, ",")):
		return api.Invalid(field+".disk.firmware", "must list bios, uefi or both, in this order")
	case d.EFIVolume != "" && !volumeSerial.MatchString(d.EFIVolume):
		return api.Invalid(field+".disk.efi_volume", "%q is not a serial number such as 1A2B-3C4D", d.EFIVolume)
	}
	return nil
}

func isBounded(s api.ImageSystem) bool {
	return max(len(s.Obstacles), len(s.Unchecked)) <= api.MaxImageNotes &&
		areShortLines(s.Obstacles...) && areShortLines(s.Unchecked...) &&
		areShortLines(s.OS, s.NetworkDisabledBy, cmp.Or(s.Kernel, new(api.ImageKernel)).Release)
}

func areShortLines(texts ...string) bool {
	return !slices.ContainsFunc(texts, func(s string) bool { return len(s) > api.MaxImageNoteLength || !api.Printable(s) })
}
