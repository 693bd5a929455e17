package linux

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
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
	"muster.internal/internal/host/efiboot"
	"muster.internal/internal/sys/atomicfile"
)

const (
	// loadersDir holds the signed shim and GRUB in an image's root file system.
	loadersDir = "usr/lib/muster/efi"
	// localBootMark is in the initrd of an image whose root has those loaders.
	localBootMark = "etc/muster-local-boot"
	// goodArgsFile, in bootDir, has the kernel arguments of the last network boot that linked.
	goodArgsFile = "cmdline"
)

// efiArch is the architecture in the names of UEFI programs.
var efiArch = map[string]string{"amd64": "x64", "arm64": "aa64"}[runtime.GOARCH]

// shimPath is where firmware looks for a loader on a disk that has no boot entry.
var shimPath = "EFI/BOOT/BOOT" + strings.ToUpper(efiArch) + ".EFI"

// bootDir is the pool's copy of the EFI partitions' contents, from which a new disk is filled.
func (m *Machine) bootDir() string { return filepath.Join(m.varDir(), "boot") }

// SupportsLocalBoot reports whether a setup from this initrd can make the machine bootable.
func (m *Machine) SupportsLocalBoot() bool {
	return sysHas(m.Sys, "firmware/efi") && sysHas(os.DirFS(m.Root), localBootMark)
}

// A bootDisk is an attached disk that has this machine's boot layout.
type bootDisk struct {
	api.Disk
	bootLayout
}

// bootDisks asks the kernel for the partitions' names first, so that other disks stay asleep.
func (m *Machine) bootDisks() (all []bootDisk, err error) {
	disks, err := ReadDisks(m.Sys, m.Proc, m.Dev)
	for _, d := range disks {
		name := path.Base(d.Path)
		event, _ := fs.ReadFile(m.Sys, path.Join("block", name, partitionPath(name, efiPartition), "uevent"))
		if !bytes.Contains(event, []byte("PARTNAME="+efiPartitionName+"\n")) || m.IsErasing != nil && m.IsErasing(d) {
			continue
		}
		if l, ok := bootLayoutOf(d); ok && m.ownsStamp(l.owner) {
			all = append(all, bootDisk{d, l})
		}
	}
	return all, err
}

// HasBootDisks reports whether setup gave the pool's disks EFI partitions.
func (m *Machine) HasBootDisks(p *inventory.Pool) bool {
	if p == nil || p.Kind != api.Btrfs {
		return false
	}
	disks, _ := m.bootDisks()
	return slices.ContainsFunc(disks, func(d bootDisk) bool { return memberOn(p, d.Disk) != nil })
}

func memberOn(p *inventory.Pool, d api.Disk) *inventory.PoolMember {
	for _, g := range p.Groups {
		for i, member := range g.Members {
			if member.Name == partitionPath(d.Path, poolPartition) || member.Is(d.PreciseIdentity()) {
				return &g.Members[i]
			}
		}
	}
	return nil
}

// goodBoot returns the arguments that SaveGoodBoot saved last.
func (m *Machine) goodBoot() (agent.Args, []string, error) {
	line, err := os.ReadFile(filepath.Join(m.bootDir(), goodArgsFile))
	if err != nil {
		return agent.Args{}, nil, err
	}
	args, err := agent.ParseArgs(string(line))
	return args, strings.Fields(string(line)), err
}

// SaveGoodBoot makes the running network boot the one that the EFI partitions should have. It
// fetches the kernel and initrd from the booter, unless the pool has them.
func (m *Machine) SaveGoodBoot(ctx context.Context, cmdline string) error {
	args, err := agent.ParseArgs(cmdline)
	if err != nil {
		return err
	}
	if args.KernelSum == "" || args.InitrdSum == "" {
		return errors.New("the booter did not name the kernel and initrd; update muster-booter and reboot the node")
	}
	dir := m.bootDir()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for _, sum := range []string{args.KernelSum, args.InitrdSum} {
		if got, _ := fileSum(filepath.Join(dir, sum)); got == sum {
			continue
		}
		if err := download(ctx, args.FileURL(sum), sum, filepath.Join(dir, sum)); err != nil {
			return fmt.Errorf("copying image %s from the booter: %w", api.ParseImageRef(args.Image).Name, err)
		}
	}
	if err := writeIfChanged(filepath.Join(dir, goodArgsFile), strings.Join(agent.LocalArgs(cmdline), " ")+"\n", 0o600); err != nil {
		return err
	}
	return removeAllBut(dir, goodArgsFile, trialFile, args.KernelSum, args.InitrdSum)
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

// An efiFile is a file of an EFI partition.
type efiFile struct {
	name    string
	content []byte
}

// efiFiles returns the contents of an EFI partition, in an order that keeps it bootable
// while they are written.
func (m *Machine) efiFiles() (image api.ImageRef, files []efiFile, err error) {
	args, words, err := m.goodBoot()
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
	for _, f := range []struct{ name, from string }{
		{kernel, filepath.Join(m.bootDir(), args.KernelSum)},
		{initrd, filepath.Join(m.bootDir(), args.InitrdSum)},
		{name: "EFI/debian/grub.cfg"},
		{name: "EFI/BOOT/grub" + efiArch + ".efi", from: filepath.Join(m.rootDir(args.RootSum), loadersDir, "grub.efi")},
		{name: shimPath, from: filepath.Join(m.rootDir(args.RootSum), loadersDir, "shim.efi")},
	} {
		content := []byte(config)
		if f.from != "" {
			if content, err = os.ReadFile(f.from); err != nil {
				return image, nil, fmt.Errorf("image %s cannot boot from disk: %w; build it again", image.Name, err)
			}
		}
		files = append(files, efiFile{f.name, content})
	}
	return image, files, nil
}

func grubQuote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

// SyncBootDisks writes the saved good boot to the EFI partition of each of the pool's disks,
// one after another, and updates the firmware's boot order. It clears the EFI partitions of
// disks that have left the pool.
func (m *Machine) SyncBootDisks(netbooted bool) (status api.LocalBoot, err error) {
	p, err := m.Pool()
	if err != nil || p == nil {
		return status, errors.Join(errors.New("cannot inspect the pool"), err)
	}
	isComplete := true
	for _, member := range p.Groups[0].Members {
		if isComplete = isComplete && member.State != inventory.MemberAbsent; !member.Incoming {
			status.Disks++
		}
	}
	disks, err := m.bootDisks()
	if err != nil {
		return status, err
	}
	image, files, filesErr := m.efiFiles()
	var ready []bootLayout
	for _, d := range disks {
		var failed error
		switch member := memberOn(p, d.Disk); {
		case member == nil && isComplete: // otherwise it may be the missing disk, plugged in again
			failed = m.clearEFI(d)
		case member != nil && !member.Incoming && filesErr == nil:
			if failed = m.fillEFI(d, files); failed == nil {
				ready = append(ready, d.bootLayout)
			}
		}
		if failed != nil {
			err = errors.Join(err, fmt.Errorf("updating the EFI partition of %s (%s): %w", d.Path, d.Describe(), failed))
		}
	}
	if len(ready) == 0 {
		return status, errors.Join(err, filesErr)
	}
	status.Image, status.Ready = image, len(ready)
	return status, errors.Join(err, setBootDisks(ready, netbooted))
}

func loaderPaths(disks []bootLayout) (all []efiboot.DevicePath) {
	for _, d := range disks {
		p := efiboot.Partition{Number: efiPartition, Start: uint64(efiStart / d.sector), Sectors: uint64(api.EFIPartitionSize / d.sector), GPT: true, Signature: d.efiGUID}
		all = append(all, efiboot.LoaderPath(p, `\`+strings.ReplaceAll(shimPath, "/", `\`)))
	}
	return all
}

func setBootDisks(disks []bootLayout, netbooted bool) error {
	v, err := efiboot.Open()
	var netboot efiboot.DevicePath
	if err == nil && netbooted {
		netboot, err = v.Netboot()
	}
	if err == nil {
		err = v.SetEntries(netboot, loaderPaths(disks)...)
	}
	if err != nil {
		return fmt.Errorf("updating the firmware's boot order: %w; make sure that it lists the network, then the pool's disks", err)
	}
	return nil
}

// DisableLocalBoot makes the machine's disks unbootable. It leaves the pool's data alone.
func (m *Machine) DisableLocalBoot() error {
	disks, err := m.bootDisks()
	if len(disks) == 0 {
		return err
	}
	for _, d := range disks {
		err = errors.Join(err, m.clearEFI(d))
	}
	return errors.Join(err, os.RemoveAll(m.bootDir()), setBootDisks(nil, false))
}

// withEFI calls do with a disk's EFI partition, once the disk is known to be the same one.
func (m *Machine) withEFI(d bootDisk, flags int, do func(*os.File) error) error {
	f, err := os.OpenFile(partitionPath(d.Path, efiPartition), flags|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if now, _ := bootLayoutOf(d.Disk); now != d.bootLayout {
		return errors.New("this path now leads to another disk")
	}
	return do(f)
}

func (m *Machine) isFormatted(d bootDisk) (formatted bool, err error) {
	err = m.withEFI(d, os.O_RDONLY, func(f *os.File) error {
		g := &region{r: f, size: api.EFIPartitionSize}
		formatted = string(g.read(510, 2)) == "\x55\xaa"
		return g.err
	})
	return formatted, err
}

// clearEFI destroys the file system of an EFI partition.
func (m *Machine) clearEFI(d bootDisk) error {
	if formatted, err := m.isFormatted(d); !formatted {
		return err
	}
	m.unmountEFI()
	return m.withEFI(d, os.O_WRONLY|unix.O_EXCL, func(f *os.File) error {
		_, err := f.WriteAt(make([]byte, 2<<20), 0) // the boot sectors, both tables and the root directory
		return errors.Join(err, f.Sync())
	})
}

// fillEFI updates an EFI partition. If it is new or damaged, it is formatted.
func (m *Machine) fillEFI(d bootDisk, files []efiFile) error {
	formatted, err := m.isFormatted(d)
	if err != nil || formatted && m.updateEFI(d, files) == nil {
		return err
	}
	if err := m.withEFI(d, os.O_WRONLY|unix.O_EXCL, func(f *os.File) error { return formatEFI(f, d.sector) }); err != nil {
		return err
	}
	return m.updateEFI(d, files)
}

func (m *Machine) efiMountPoint() string { return filepath.Join(m.Run, "efi") }

// unmountEFI ends a mount that a killed agent has left.
func (m *Machine) unmountEFI() { _ = unix.Unmount(m.efiMountPoint(), 0) }

func (m *Machine) updateEFI(d bootDisk, files []efiFile) error {
	dir := m.efiMountPoint()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	m.unmountEFI()
	if err := unix.Mount(partitionPath(d.Path, efiPartition), dir, "vfat", unix.MS_NOATIME|unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
		return fmt.Errorf("mounting it: %w", err)
	}
	return errors.Join(writeEFIFiles(dir, files), unix.Unmount(dir, 0))
}

// writeEFIFiles replaces the files that differ, and only then removes the previous image.
func writeEFIFiles(dir string, files []efiFile) error {
	var keep []string
	for _, f := range files {
		name := filepath.Join(dir, f.name)
		keep = append(keep, path.Base(f.name))
		if old, err := os.ReadFile(name); err == nil && bytes.Equal(old, f.content) {
			continue
		}
		// atomicfile sets a mode, which FAT may refuse.
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			return err
		}
		part, err := os.Create(name + ".new")
		if err != nil {
			return err
		}
		_, err = part.Write(f.content)
		if err = errors.Join(err, part.Sync()); err == nil {
			err = errors.Join(os.Rename(part.Name(), name), unix.Syncfs(int(part.Fd())))
		}
		if err := errors.Join(err, part.Close()); err != nil {
			return err
		}
	}
	return removeAllBut(filepath.Join(dir, "muster"), keep...)
}

// trialFile, in bootDir, holds an agent.Trial.
const trialFile = "trial"

// RecordBoot records a boot in the trial of a new image, and returns what the boot must do.
func (m *Machine) RecordBoot(args agent.Args, bootID string) (agent.TrialStep, error) {
	var t agent.Trial
	file := filepath.Join(m.bootDir(), trialFile)
	if b, err := os.ReadFile(file); err == nil {
		_ = json.Unmarshal(b, &t) // a damaged record begins a new trial
	}
	good, _, _ := m.goodBoot() // without one, there is nothing to fall back to
	t, step := t.Next(good.Image, args.Image, bootID)
	if args.Local || t.Image == "" {
		return agent.TrialNone, m.EndTrial()
	}
	b, err := json.Marshal(t)
	if err == nil {
		err = atomicfile.Replace(file, b, 0o600)
	}
	return step, err
}

// EndTrial forgets the boots of a new image.
func (m *Machine) EndTrial() error {
	return errors.Join(m.CancelTrialDeadline(), removeIfExists(filepath.Join(m.bootDir(), trialFile)))
}

func (m *Machine) trialDeadlineFile() string { return filepath.Join(m.Run, "trial-deadline") }

// SetTrialDeadline makes the root's systemd reboot the machine after agent.TrialDeadline. It
// does not rely on the agent, which may be what is broken.
func (m *Machine) SetTrialDeadline() error {
	units := filepath.Join(filepath.Dir(m.Run), "systemd/system")
	const timer, head = "muster-trial.timer", "[Unit]\nDescription=Reboot if a new image does not reach the control plane\nDefaultDependencies=no\nIgnoreOnIsolate=yes\n"
	var err error
	for name, text := range map[string]string{
		m.trialDeadlineFile():       "",
		filepath.Join(units, timer): head + fmt.Sprintf("[Timer]\nOnActiveSec=%.0f\nAccuracySec=1\n", agent.TrialDeadline.Seconds()),
		filepath.Join(units, "muster-trial.service"): head + "ConditionPathExists=" + m.trialDeadlineFile() + "\nSuccessAction=reboot\nFailureAction=reboot\n" +
			"[Service]\nType=oneshot\nStandardOutput=journal+console\nExecStart=/bin/echo the new image has not reached the control plane in time\n",
		filepath.Join(units, "sysinit.target.d/muster-trial.conf"): "[Unit]\nWants=" + timer + "\n",
	} {
		err = errors.Join(err, writeIfChanged(name, text, 0o644))
	}
	return err
}

// CancelTrialDeadline undoes SetTrialDeadline.
func (m *Machine) CancelTrialDeadline() error { return removeIfExists(m.trialDeadlineFile()) }

// BootNextFromDisk makes the firmware skip the network at the next boot.
func (m *Machine) BootNextFromDisk() error {
	v, err := efiboot.Open()
	if err != nil {
		return err
	}
	return v.BootNextFromDisk()
}
