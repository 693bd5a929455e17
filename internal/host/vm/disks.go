package vm

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/kdomanski/iso9660"
	"libvirt.org/go/libvirtxml"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/dirowner"
)

const (
	// currentLink, in a guest's directory, names the copy of its disks that this node may boot.
	currentLink = "current"
	// unfinishedBytes are added to the size of a Ceph RBD image until it is filled, so that any node can
	// tell from the size that the image's creation was interrupted. A temporary name cannot serve that
	// purpose, because qemu-img cannot rename images.
	unfinishedBytes = 7 * 512
	convertTimeout  = time.Hour
)

// makeCopyDirectory creates the directory for one copy of v's disks, and the guest's directory above it.
// Their mode lets QEMU's account reach the files, but not list them.
func makeCopyDirectory(v *resource.VM, directory string) error {
	all := []string{v.Path(), directory}
	if v.Directory == "" {
		all = append([]string{resource.DefaultVMDirectory}, all...)
	}
	for _, dir := range all {
		if err := makeDirectory(dir, 0o711); err != nil {
			return err
		}
	}
	return dirowner.Check(directory) // the agent and qemu-img write the disks by their paths
}

// linkCurrent points the guest's symbolic link currentLink at the disks in r.Disks. It instead removes
// the link if it points at r.Given, a copy of the disks that this node has given up in a migration.
func linkCurrent(r *record) error {
	link := filepath.Join(r.VM.Path(), currentLink)
	target, _ := os.Readlink(link) // empty if there is no link
	var err error
	switch {
	case r.Given != "" && target == filepath.Base(r.Given):
		err = os.Remove(link)
	case filepath.Dir(r.Disks) == r.VM.Path() && target != filepath.Base(r.Disks):
		os.Remove(link) // if the old link stays, Symlink fails
		err = os.Symlink(filepath.Base(r.Disks), link)
		if errors.Is(err, fs.ErrNotExist) {
			return nil // the directory is not mounted, or was deleted
		}
	default:
		return nil
	}
	return errors.Join(err, atomicfile.SyncDir(r.VM.Path()))
}

// deleteCopy deletes a copy of v's disks. It keeps the files of disks that are no longer declared,
// because a migration does not copy those to the other node.
func deleteCopy(v *resource.VM, directory string) error {
	files := []string{filepath.Join(directory, seedFile)}
	for _, d := range v.Disks {
		if d.Ceph == nil {
			files = append(files, diskFile(directory, d))
		}
	}
	for _, f := range append(files, directory, filepath.Dir(directory)) {
		if err := os.Remove(f); err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTEMPTY) {
			return err
		}
	}
	return nil
}

func runQEMUImg(ctx context.Context, timeout time.Duration, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var problems bytes.Buffer
	cmd := exec.CommandContext(ctx, "qemu-img", args...)
	cmd.Env, cmd.Stderr = append(os.Environ(), "LC_ALL=C"), &problems
	// qemu-img must die with the agent. Otherwise the restarted agent would start a second one on the same disk.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	out, err := cmd.Output()
	switch {
	case errors.Is(err, exec.ErrNotFound):
		return nil, errors.New("qemu-img is missing; install qemu-utils")
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return nil, fmt.Errorf("qemu-img %s did not finish within %v", args[0], timeout)
	case err != nil:
		return nil, fmt.Errorf("%w: %s", err, toolout.Cause(problems.String(), 400))
	}
	return out, nil
}

// A volume is a disk as qemu-img opens it.
type volume struct {
	format, name string
	err          error // why the volume cannot be opened; the method size returns this error
}

func volumeOf(directory string, d resource.VMDisk) volume {
	if c := d.Ceph; c != nil {
		user, _, err := readKeyring(c.Keyring)
		name := fmt.Sprintf("rbd:%s/%s:id=%s:conf=%s:keyring=%s", c.Pool, c.Image, user, cephConfig, c.Keyring)
		return volume{format: "raw", name: name, err: err}
	}
	return volume{format: "qcow2", name: diskFile(directory, d)}
}

// size returns the volume's size in bytes, or 0 if it does not exist.
func (v volume) size() (int64, error) {
	if v.err != nil {
		return 0, v.err
	}
	if _, err := os.Stat(v.name); filepath.IsAbs(v.name) && errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	out, err := runQEMUImg(context.Background(), callTimeout, "info", "--force-share", "--output=json", "-f", v.format, v.name)
	if err != nil {
		if strings.Contains(err.Error(), "error reading header") && strings.Contains(err.Error(), "No such file") {
			return 0, nil // this is how qemu-img reports a missing RBD image
		}
		return 0, err
	}
	var info struct {
		Size int64 `json:"virtual-size"`
	}
	err = json.Unmarshal(out, &info)
	return info.Size, err
}

func (v volume) create(size int64) error {
	if filepath.IsAbs(v.name) { // create the file first, because qemu-img would make it readable for everyone
		if err := os.WriteFile(v.name, nil, 0o600); err != nil {
			return err
		}
	}
	_, err := runQEMUImg(context.Background(), callTimeout, "create", "-q", "-f", v.format, v.name, strconv.FormatInt(size, 10))
	return err
}

func (v volume) resize(size int64, options ...string) error {
	args := append([]string{"resize", "-q", "-f", v.format}, options...)
	args = append(args, v.name, strconv.FormatInt(size, 10))
	_, err := runQEMUImg(context.Background(), callTimeout, args...)
	return err
}

// provideDisk creates a disk if it is missing, or fails in that case if mustExist is set. It reports
// whether an existing disk is smaller than declared, but does not resize it, so it is safe while the
// guest is running.
func (h *Host) provideDisk(ctx context.Context, directory string, d resource.VMDisk, mustExist bool) (grow bool, err error) {
	target, want := volumeOf(directory, d), d.SizeMiB<<20
	size, err := target.size()
	unfinished := d.Ceph != nil && size == want+unfinishedBytes
	switch {
	case err != nil:
		return false, err
	case size > want && !unfinished:
		return false, fmt.Errorf("it has %d MiB and cannot shrink; declare at least that size", (size+1<<20-1)>>20)
	case size > 0 && !unfinished:
		return size < want, nil
	case mustExist:
		return false, errors.New("it does not exist here, although the guest has run before; restore it, or declare a new guest")
	}
	var image volume
	if d.URL != "" {
		image.name = filepath.Join(directory, ".download")
		defer os.Remove(image.name)
		if image.format, err = h.downloadImage(ctx, d, image.name); err != nil {
			return false, err
		}
	}
	if d.Ceph != nil {
		return false, createInCeph(ctx, target, image, want, unfinished)
	}
	return false, createFile(ctx, target, image, want)
}

// createInCeph creates an RBD image and copies the base image into it. There is no base image if
// image.name is empty. Until the copy is complete, the size exceeds the declared size by
// unfinishedBytes. isUnfinished says that an interrupted attempt has left the RBD image in that state.
func createInCeph(ctx context.Context, target, image volume, size int64, isUnfinished bool) error {
	if image.name == "" && !isUnfinished {
		return target.create(size)
	}
	if !isUnfinished {
		if err := target.create(size + unfinishedBytes); err != nil {
			return err
		}
	}
	if err := fill(ctx, target, image); err != nil {
		return err
	}
	return target.resize(size, "--shrink")
}

// createFile creates a disk file and copies the base image into it. There is no base image if image.name
// is empty. The file gets its final name only when it is complete.
func createFile(ctx context.Context, target, image volume, size int64) error {
	partial := volume{format: target.format, name: filepath.Join(filepath.Dir(target.name), ".partial")}
	defer os.Remove(partial.name)
	if err := partial.create(size); err != nil {
		return err
	}
	if err := fill(ctx, partial, image, "--target-is-zero"); err != nil {
		return err
	}
	if err := syncFile(partial.name); err != nil {
		return err
	}
	return errors.Join(os.Rename(partial.name, target.name), atomicfile.SyncDir(filepath.Dir(target.name)))
}

// fill copies image into the existing volume target. It does nothing if image has no name.
func fill(ctx context.Context, target, image volume, options ...string) error {
	if image.name == "" {
		return nil
	}
	args := []string{"convert", "-q", "-n", "-t", "writeback", "-f", image.format, "-O", target.format}
	args = append(args, options...)
	args = append(args, image.name, target.name)
	_, err := runQEMUImg(ctx, convertTimeout, args...)
	return err
}

func syncFile(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

// downloadImage saves a disk's base image, and returns its format.
func (h *Host) downloadImage(ctx context.Context, d resource.VMDisk, path string) (format string, err error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return "", err
	}
	defer f.Close()
	if err := h.download(ctx, f, d.URL, resource.ChecksumHash(d.SHA256)); err != nil {
		return "", err
	}
	format, size, err := inspectImage(f)
	if err != nil {
		return "", fmt.Errorf("cannot use the image %s: %w", resource.PublicURL(d.URL), err)
	}
	if size > uint64(d.SizeMiB)<<20 {
		needMiB := (size-1)>>20 + 1 // rounded up
		return "", fmt.Errorf("cannot use the image %s: it needs %d MiB; raise size_mib", resource.PublicURL(d.URL), needMiB)
	}
	return format, nil
}

// foreignMagic maps the first bytes of unsupported file formats to their names. Without a check, such a
// file would be copied as if it were a raw disk image, and would not boot.
var foreignMagic = map[string]string{
	"\x1f\x8b":         "gzip",
	"\xfd7zXZ":         "xz",
	"\x28\xb5\x2f\xfd": "zstd",
	"BZh":              "bzip2",
	"PK\x03\x04":       "zip",
	"KDMV":             "VMDK",
	"vhdxfile":         "VHDX",
	"conectix":         "VHD",
}

// inspectImage returns the format and virtual size of an image. It reads the header itself,
// because qemu-img would open the files that an image refers to, such as this machine's disks.
func inspectImage(image io.ReadSeeker) (format string, size uint64, err error) {
	header := make([]byte, 80) // see QEMU's docs/interop/qcow2.rst for the fields
	length, err := image.Seek(0, io.SeekEnd)
	if err != nil {
		return "", 0, fmt.Errorf("cannot read its header: %w", err)
	}
	if _, err := image.Seek(0, io.SeekStart); err != nil {
		return "", 0, fmt.Errorf("cannot read its header: %w", err)
	}
	if _, err := io.ReadFull(image, header); err != nil {
		return "", 0, fmt.Errorf("cannot read its header: %w", err)
	}
	for magic, name := range foreignMagic {
		if bytes.HasPrefix(header, []byte(magic)) {
			return "", 0, fmt.Errorf("it is a %s file; publish it as a raw or qcow2 image", name)
		}
	}
	if !bytes.HasPrefix(header, []byte("QFI\xfb")) {
		return "raw", uint64(length), nil
	}
	const externalDataFile = 1 << 2
	version := binary.BigEndian.Uint32(header[4:])
	hasBackingFile := binary.BigEndian.Uint64(header[8:]) != 0
	features := binary.BigEndian.Uint64(header[72:])
	hasDataFile := version > 2 && features&externalDataFile != 0
	if hasBackingFile || hasDataFile {
		return "", 0, errors.New("it refers to a backing file or a data file; flatten it with qemu-img convert")
	}
	return "qcow2", binary.BigEndian.Uint64(header[24:]), nil
}

// buildSeed returns a cloud-init NoCloud volume, or nil if v has no cloud-init data.
func buildSeed(v *resource.VM) ([]byte, error) {
	if v.UserDataFile == "" && v.NetworkDataFile == "" {
		return nil, nil
	}
	files := map[string][]byte{
		"meta-data": fmt.Appendf(nil, "instance-id: %s\nlocal-hostname: %q\n", v.UUID(), v.Name),
		"user-data": []byte("#cloud-config\n"),
	}
	for name, path := range map[string]string{"user-data": v.UserDataFile, "network-config": v.NetworkDataFile} {
		if path == "" {
			continue
		}
		var err error
		if files[name], err = safepath.ReadFile(path); err != nil {
			return nil, fmt.Errorf("cannot read the guest's %s: %w", name, err)
		}
	}
	w, err := iso9660.NewWriter() // the writer's temporary directory is private, so the user data is not exposed
	if err != nil {
		return nil, err
	}
	defer w.Cleanup()
	for name, content := range files {
		if err := w.AddFile(bytes.NewReader(content), name); err != nil {
			return nil, err
		}
	}
	var seed bytes.Buffer
	err = w.WriteTo(&seed, "cidata")
	return seed.Bytes(), err
}

// writeSeed saves a guest's cloud-init volume in directory, or deletes the file if seed is nil.
func writeSeed(directory string, seed []byte) error {
	if seed == nil {
		return os.RemoveAll(filepath.Join(directory, seedFile))
	}
	return atomicfile.Replace(filepath.Join(directory, seedFile), seed, 0o600)
}

func secretUsage(v *resource.VM, d resource.VMDisk) string { return "muster:" + v.Name + ":" + d.Name }

// cephUsage is VIR_SECRET_USAGE_TYPE_CEPH.
const cephUsage = 2

// readKeyring returns the only user of a Ceph keyring, without "client.", and its key.
func readKeyring(path string) (user string, key []byte, err error) {
	text, err := safepath.ReadFile(path)
	if err != nil {
		return "", nil, fmt.Errorf("cannot read the Ceph keyring: %w", err)
	}
	users := 0
	for line := range strings.Lines(string(text)) {
		line = strings.TrimSpace(line)
		if name, ok := strings.CutPrefix(line, "[client."); ok {
			user = strings.TrimSuffix(name, "]")
			users++
		} else if name, value, _ := strings.Cut(line, "="); strings.TrimSpace(name) == "key" {
			key, err = base64.StdEncoding.DecodeString(strings.TrimSpace(value))
		}
	}
	errInvalid := fmt.Errorf("%s must hold one Ceph client and its key, as ceph auth get prints them", path)
	if err != nil {
		return "", nil, errInvalid
	}
	// The user's name becomes part of an RBD address, in which a colon or a backslash is special.
	if users != 1 || len(key) == 0 || strings.ContainsAny(user, `:\`) {
		return "", nil, errInvalid
	}
	return user, key, nil
}

// setSecrets gives libvirt the keys of v's Ceph disks, and returns the Ceph user of each, by disk name.
// libvirt keeps the keys in memory, does not reveal them, and needs them only to start QEMU.
func (c *conn) setSecrets(v *resource.VM) (users map[string]string, err error) {
	users = map[string]string{}
	for _, d := range v.Disks {
		if d.Ceph == nil {
			continue
		}
		user, key, err := readKeyring(d.Ceph.Keyring)
		if err != nil {
			return nil, fmt.Errorf("disk %s: %w", d.Name, err)
		}
		users[d.Name] = user
		if err := c.setSecret(secretUsage(v, d), key); err != nil {
			return nil, fmt.Errorf("cannot give libvirt the Ceph key of disk %s: %w", d.Name, err)
		}
	}
	return users, nil
}

// setSecret sets the value of the Ceph secret with this usage name, and defines the secret if necessary.
func (c *conn) setSecret(name string, key []byte) error {
	secret, err := c.SecretLookupByUsage(cephUsage, name)
	if err != nil {
		usage := &libvirtxml.SecretUsage{Type: "ceph", Name: name}
		definition, _ := (&libvirtxml.Secret{Ephemeral: "yes", Private: "yes", Usage: usage}).Marshal() // cannot fail
		if secret, err = c.SecretDefineXML(definition, 0); err != nil {
			return err
		}
	}
	return c.SecretSetValue(secret, key, 0)
}

func (c *conn) deleteSecrets(v *resource.VM) {
	for _, d := range v.Disks {
		if d.Ceph != nil {
			if secret, err := c.SecretLookupByUsage(cephUsage, secretUsage(v, d)); err == nil {
				_ = c.SecretUndefine(secret) // if this fails, the ephemeral secret still disappears when libvirtd exits
			}
		}
	}
}
