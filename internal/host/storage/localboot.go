package storage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/download"
	"muster.internal/internal/host/efiboot"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/sys/atomicfile"
)

// An image is copied to the EFI partitions only after the agent has booted it and connected to the control
// plane. The image is thus known to work, and the boot loader need not count failed boots in order to fall
// back to another. The network stays first in the boot order.

const (
	// loadersDir holds the signed shim and GRUB in an image's root file system.
	loadersDir = "usr/lib/muster/efi"
	// localBootMark is a file in the initrd of each image whose root file system has the shim and GRUB.
	localBootMark = "etc/muster-local-boot"
	// goodArgsFile, in bootDir, has the kernel arguments of the last good boot. That is the last network boot
	// after which the agent connected to the control plane.
	goodArgsFile = "cmdline"
	// These files are in bootDir too. GRUB and the shim have the same names in loadersDir.
	grubConfigFile, grubFile, shimFile = "grub.cfg", "grub.efi", "shim.efi"
)

// ErrNoGoodBoot means that the pool has no image for the EFI partitions.
var ErrNoGoodBoot = errors.New("the pool has no image for the EFI partitions; reboot the node from the network")

// efiArch is the architecture in the names of UEFI programs.
var efiArch = map[string]string{"amd64": "x64", "arm64": "aa64"}[runtime.GOARCH]

// shimPath is where firmware looks for a loader on a disk that has no boot entry.
var shimPath = "EFI/BOOT/BOOT" + strings.ToUpper(efiArch) + ".EFI"

// LocalBoot keeps a bootable image on the EFI partitions of the pool's disks, and falls back to it
// if a new image fails.
type LocalBoot struct {
	*hardware.System
	pools *PoolManager
}

// NewLocalBoot returns a LocalBoot for the disks of the ZFS pool that p manages.
func NewLocalBoot(p *PoolManager) *LocalBoot { return &LocalBoot{p.System, p} }

// bootDir returns the directory on the pool that holds the master copy of the files on the EFI partitions.
func (m *LocalBoot) bootDir() string { return filepath.Join(m.pools.VarDir(), "boot") }

// SupportsLocalBoot reports whether a setup from this initrd can make the machine bootable.
func (m *LocalBoot) SupportsLocalBoot() bool {
	return hardware.Exists(m.Sys, "firmware/efi") && hardware.Exists(os.DirFS(m.Root), localBootMark)
}

// goodBoot returns the kernel arguments that SaveGoodBoot saved last, both parsed and as a list of words.
func (m *LocalBoot) goodBoot() (agent.Args, []string, error) {
	line, err := os.ReadFile(filepath.Join(m.bootDir(), goodArgsFile))
	if err != nil {
		return agent.Args{}, nil, err
	}
	args, err := agent.ParseArgs(string(line))
	return args, strings.Fields(string(line)), err
}

// SaveGoodBoot records that the running network boot, whose kernel command line is cmdline, works. It saves the
// boot's kernel, initrd, loaders and arguments on the pool, from where SyncBootDisks copies them to the EFI
// partitions. It fetches the kernel and initrd from the booter, unless the pool has them.
func (m *LocalBoot) SaveGoodBoot(ctx context.Context, cmdline string) error {
	args, err := agent.ParseArgs(cmdline)
	if err != nil {
		return err
	}
	if args.KernelSum == "" || args.InitrdSum == "" {
		return errors.New("the booter did not name the kernel and initrd; reboot the node from the network")
	}
	dir := m.bootDir()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for _, sum := range []string{args.KernelSum, args.InitrdSum} {
		if got, _ := download.FileSum(filepath.Join(dir, sum)); got == sum {
			continue
		}
		if err := download.FromBooter(ctx, args.FileURL(sum), sum, filepath.Join(dir, sum)); err != nil {
			return fmt.Errorf("copying image %s from the booter: %w", api.ParseImageRef(args.Image).Name, err)
		}
	}
	for _, name := range []string{grubFile, shimFile} {
		loader, err := os.ReadFile(filepath.Join(m.pools.rootDir(args.RootSum), loadersDir, name))
		if err == nil {
			err = atomicfile.Ensure(filepath.Join(dir, name), string(loader), 0o600)
		}
		// If the image has no loaders, keep those that were saved from an earlier image.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	localArgs := strings.Join(agent.LocalArgs(cmdline), " ") + "\n"
	if err := atomicfile.Ensure(filepath.Join(dir, goodArgsFile), localArgs, 0o600); err != nil {
		return err
	}
	return removeAllBut(dir, goodArgsFile, grubConfigFile, grubFile, shimFile, args.KernelSum, args.InitrdSum)
}

func removeAllBut(dir string, keep ...string) error {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if !slices.Contains(keep, e.Name()) {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
		}
	}
	return err
}

// An efiFile is a file of an EFI partition, with the path and SHA-256 of its source.
type efiFile struct{ name, from, sum string }

// efiFiles writes GRUB's configuration to the pool, for the image that SaveGoodBoot saved. It returns that
// image and the files that an EFI partition needs. Writing the files in the returned order keeps the partition
// bootable at every step.
func (m *LocalBoot) efiFiles() (image api.ImageRef, files []efiFile, err error) {
	args, words, err := m.goodBoot()
	if errors.Is(err, fs.ErrNotExist) {
		return image, nil, ErrNoGoodBoot
	}
	if err != nil {
		return image, nil, err
	}
	kernel, initrd := "muster/"+args.KernelSum, "muster/"+args.InitrdSum
	image = api.ParseImageRef(args.Image)
	config := "# Written by muster-host.\necho " + grubQuote("muster: booting "+image.Name+" from disk") + "\nlinux /" + kernel
	for _, w := range words {
		config += " " + grubQuote(w)
	}
	config += "\ninitrd /" + initrd + "\nboot\nexit 1\n" // on failure, the firmware tries the next disk
	if err := atomicfile.Ensure(filepath.Join(m.bootDir(), grubConfigFile), config, 0o600); err != nil {
		return image, nil, err
	}
	files = []efiFile{
		{name: kernel, from: args.KernelSum},
		{name: initrd, from: args.InitrdSum},
		{name: "EFI/debian/grub.cfg", from: grubConfigFile},
		{name: "EFI/BOOT/grub" + efiArch + ".efi", from: grubFile},
		{name: shimPath, from: shimFile},
	}
	for i := range files {
		f := &files[i]
		f.from = filepath.Join(m.bootDir(), f.from)
		if f.sum, err = download.FileSum(f.from); err != nil {
			return image, nil, fmt.Errorf("image %s cannot boot from disk: %w; build it again, and heed the warnings", image.Name, err)
		}
	}
	return image, files, nil
}

func grubQuote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

// SyncBootDisks writes the image that SaveGoodBoot saved to the EFI partition of each of the pool's disks,
// one after another, and updates the firmware's boot order. It clears the EFI partitions of
// disks that have left the pool. netbooted says whether the machine has booted from the network this time.
func (m *LocalBoot) SyncBootDisks(netbooted bool) (status api.LocalBoot, err error) {
	p, err := m.pools.Pool()
	const unreadable = "cannot update the EFI partitions: reading the pool: %w"
	if err != nil {
		return status, fmt.Errorf(unreadable, err)
	}
	if p == nil {
		return status, fmt.Errorf(unreadable, fs.ErrNotExist)
	}
	lacksDisk := false
	for _, member := range p.Groups[0].Members {
		if member.State == inventory.MemberAbsent {
			lacksDisk = true
		}
		if !member.Incoming {
			status.Disks++
		}
	}
	disks, err := m.pools.bootDisks()
	if err != nil {
		return status, err
	}

	image, files, filesErr := m.efiFiles()
	var ready []bootLayout
	for _, d := range disks {
		var diskErr error
		member := memberOn(p, d.Disk)
		switch {
		case member == nil && lacksDisk:
			// This may be the pool's missing disk, plugged in again, so leave it bootable.
		case member == nil:
			diskErr = m.clearEFI(d)
		case slices.Contains(ready, d.bootLayout):
			// This is a second path to a disk that is already done.
		case !member.Incoming && filesErr == nil:
			// After one disk has failed, format no other. The cause may be one that formatting does not
			// cure, and every disk would lose its bootable image.
			mayRepair := err == nil
			diskErr = m.fillEFI(d, files, mayRepair)
			if diskErr == nil {
				ready = append(ready, d.bootLayout)
			}
		}
		if diskErr != nil {
			err = errors.Join(err, fmt.Errorf("updating the EFI partition of %s (%s): %w", d.Path, d.Describe(), diskErr))
		}
	}
	if len(ready) == 0 {
		return status, errors.Join(err, filesErr)
	}
	status.Image, status.Ready = image, len(ready)
	return status, errors.Join(err, setBootDisks(image, ready, netbooted))
}

// loaderPaths returns the UEFI device path of the boot loader on each of the disks.
func loaderPaths(disks []bootLayout) (all []efiboot.DevicePath) {
	for _, d := range disks {
		p := efiboot.Partition{
			Number:    efiPartition,
			Start:     uint64(efiStart / d.sector),
			Sectors:   uint64(api.EFIPartitionSize / d.sector),
			GPT:       true,
			Signature: d.efiGUID,
		}
		all = append(all, efiboot.LoaderPath(p, `\`+strings.ReplaceAll(shimPath, "/", `\`)))
	}
	return all
}

// setBootDisks gives the firmware a boot entry for each of the disks, and records in the firmware
// which image the disks hold. If netbooted is set, the network device from which the machine has
// booted comes first in the boot order.
func setBootDisks(image api.ImageRef, disks []bootLayout, netbooted bool) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("updating the firmware's boot order: %w; make sure that it lists the network, then the pool's disks", err)
		}
	}()
	firmware, err := efiboot.Open()
	if err != nil {
		return err
	}
	var netboot efiboot.DevicePath
	if netbooted {
		if netboot, err = firmware.Netboot(); err != nil {
			return err
		}
	}
	if err := firmware.SetEntries(netboot, loaderPaths(disks)...); err != nil {
		return err
	}
	return firmware.SetNote(goodImageNote, image.String())
}

// DisableLocalBoot makes the machine's disks unbootable, and returns how many had a formatted EFI partition.
// It leaves the pool's data alone.
func (m *LocalBoot) DisableLocalBoot() (cleared int, _ error) {
	disks, err := m.pools.bootDisks()
	if len(disks) == 0 {
		return 0, err
	}
	for _, d := range disks {
		if formatted, _ := m.isFormatted(d); formatted {
			cleared++
		}
		err = errors.Join(err, m.clearEFI(d))
	}
	return cleared, errors.Join(err, os.RemoveAll(m.bootDir()), m.removeBootEntries())
}

// removeBootEntries removes the disks' boot entries from the firmware, and cancels a pending fallback to them.
func (m *LocalBoot) removeBootEntries() error {
	return errors.Join(m.EndTrial(), setBootDisks(api.ImageRef{}, nil, false))
}

// withEFI opens a disk's EFI partition with the given flags, and passes it to the given function. It
// first reads the partition table again, because another disk may have taken the device's name since d was read.
func (m *LocalBoot) withEFI(d bootDisk, flags int, do func(*os.File) error) error {
	f, err := os.OpenFile(partitionPath(d.Path, efiPartition), flags|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if current, _ := bootLayoutOf(d.Disk); current != d.bootLayout {
		return errors.New("this path now leads to another disk")
	}
	return do(f)
}

// isFormatted reports whether a disk's EFI partition has the signature that ends a FAT boot sector.
func (m *LocalBoot) isFormatted(d bootDisk) (formatted bool, err error) {
	err = m.withEFI(d, os.O_RDONLY, func(f *os.File) error {
		mark := make([]byte, 2)
		if _, err := f.ReadAt(mark, 510); err != io.EOF && err != nil {
			return err
		}
		formatted = string(mark) == "\x55\xaa"
		return nil
	})
	return formatted, err
}

// clearEFI destroys the file system of an EFI partition.
func (m *LocalBoot) clearEFI(d bootDisk) error {
	formatted, err := m.isFormatted(d)
	if err != nil {
		return err
	}
	if !formatted {
		return nil
	}
	m.unmountEFI()
	return m.withEFI(d, os.O_WRONLY|unix.O_EXCL, func(f *os.File) error {
		// The first 2 MiB cover the boot sectors, both allocation tables and the root directory.
		_, err := f.WriteAt(make([]byte, 2<<20), 0)
		return errors.Join(err, f.Sync())
	})
}

// fillEFI writes the files to a disk's EFI partition. It first formats a partition that has no file system. If
// mayRepair is set, it also formats a partition whose file system turns out to be damaged.
func (m *LocalBoot) fillEFI(d bootDisk, files []efiFile, mayRepair bool) error {
	formatted, err := m.isFormatted(d)
	if err != nil {
		return err
	}
	if formatted {
		err := m.updateEFI(d, files)
		if err == nil {
			return nil
		}
		if !mayRepair || !isFATDamage(err) {
			return err
		}
	}
	if err := m.withEFI(d, os.O_WRONLY|unix.O_EXCL, func(f *os.File) error { return formatEFI(f, d.sector) }); err != nil {
		return err
	}
	return m.updateEFI(d, files)
}

// isFATDamage reports whether formatting may cure err. After other errors, such as a kernel that
// refuses to load vfat, formatting would only destroy an image that boots.
func isFATDamage(err error) bool {
	damage := []error{unix.EINVAL, unix.EIO, unix.EROFS, unix.ENOSPC, unix.ENOTDIR, unix.EISDIR}
	return slices.ContainsFunc(damage, func(e error) bool { return errors.Is(err, e) })
}

func (m *LocalBoot) efiMountPoint() string { return filepath.Join(m.Run, "efi") }

// unmountEFI unmounts an EFI partition that an earlier agent has left mounted because it was killed.
func (m *LocalBoot) unmountEFI() { _ = unix.Unmount(m.efiMountPoint(), 0) }

// updateEFI writes the files that differ, and then reads them back from the disk.
func (m *LocalBoot) updateEFI(d bootDisk, files []efiFile) error {
	dir := m.efiMountPoint()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	m.unmountEFI()
	// The first round writes. The second round mounts the partition anew, so that it reads from the disk and not
	// from the cache, and must find nothing to change.
	for range 2 {
		const flags = unix.MS_NOATIME | unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
		if err := unix.Mount(partitionPath(d.Path, efiPartition), dir, "vfat", flags, ""); err != nil {
			return fmt.Errorf("mounting it as vfat: %w", err)
		}
		changed, err := writeEFIFiles(dir, files)
		if err = errors.Join(err, unix.Unmount(dir, 0)); err != nil {
			return err
		}
		if !changed {
			return nil
		}
	}
	return fmt.Errorf("its files differ from what was written: %w", unix.EIO)
}

// writeEFIFiles replaces the files that differ, and only then removes the previous image.
func writeEFIFiles(dir string, files []efiFile) (changed bool, _ error) {
	var keep []string
	for _, f := range files {
		name := filepath.Join(dir, f.name)
		keep = append(keep, path.Base(f.name))
		if sum, err := download.FileSum(name); err == nil && sum == f.sum {
			continue
		}
		if err := copyToFAT(name, f.from); err != nil {
			return true, err
		}
		changed = true
	}
	return changed, removeAllBut(filepath.Join(dir, "muster"), keep...)
}

// copyToFAT replaces the file at targetPath with a copy of the file at sourcePath, by way of a temporary file.
// It cannot use atomicfile, which sets a mode that FAT may refuse.
func copyToFAT(targetPath, sourcePath string) error {
	source, err := os.Open(sourcePath)
	if err != nil {
		return err
	}
	defer source.Close()
	if err := os.MkdirAll(filepath.Dir(targetPath), 0o755); err != nil {
		return err
	}
	part, err := os.Create(targetPath + ".new")
	if err != nil {
		return err
	}
	_, err = io.Copy(part, source)
	if err = errors.Join(err, part.Sync()); err == nil {
		err = errors.Join(os.Rename(part.Name(), targetPath), unix.Syncfs(int(part.Fd())))
	}
	return errors.Join(err, part.Close())
}
