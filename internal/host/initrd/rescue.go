package initrd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/atomicfile"
)

// In rescue mode, the image's root file system is unpacked in memory, and shells and sshd
// are chrooted into it. Its init is not started, because services and most udev rules
// would assemble arrays and import pools.
const (
	rescueHostKey    = "/etc/ssh/rescue_host_key"
	rescueSSHDConfig = "/etc/ssh/rescue_sshd_config"
	// rescueMark is a file that exists in the initrd once the root file system is unpacked and configured.
	rescueMark = "/rescue-ready"
)

// RescueToolsLoaded reports whether LoadRescueTools has succeeded during this boot.
func RescueToolsLoaded() bool {
	_, err := os.Stat(rescueMark)
	return err == nil
}

// LoadRescueTools downloads the image's root file system and prepares it in memory. It
// does not touch the disks. If memory is short, the error matches unix.ENOSPC.
func LoadRescueTools(ctx context.Context, args agent.Args, keysFile string) (err error) {
	if RescueToolsLoaded() {
		return nil
	}
	unload, err := LoadRoot(ctx, args.Root, args.RootSum, sysroot)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			unload()
		}
	}()
	if err := configureRescue(args, keysFile); err != nil {
		return err
	}
	return os.WriteFile(rescueMark, nil, 0o644)
}

// mountForChroot makes the kernel's file systems and /run visible in root.
func mountForChroot(root string) error {
	if err := os.MkdirAll("/dev/pts", 0o755); err != nil {
		return err
	}
	if err := unix.Mount("devpts", "/dev/pts", "devpts", unix.MS_NOSUID|unix.MS_NOEXEC, "gid=5,mode=0620"); err != nil && !errors.Is(err, unix.EBUSY) {
		return fmt.Errorf("mounting /dev/pts: %w", err)
	}
	for name, target := range map[string]string{"fd": "", "stdin": "/0", "stdout": "/1", "stderr": "/2"} {
		if err := os.Symlink("/proc/self/fd"+target, "/dev/"+name); err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
	}
	for _, at := range []string{"/dev", "/proc", "/sys", "/run"} {
		if err := unix.Mount(at, root+at, "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
			return fmt.Errorf("mounting %s in the root: %w", at, err)
		}
	}
	return nil
}

// configureRescue adapts the unpacked root to running without systemd, and generates an
// SSH host key.
func configureRescue(args agent.Args, keysFile string) error {
	for _, dir := range []string{"/run/sshd", "/run/lock"} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	busybox, err := os.ReadFile("/bin/busybox")
	if err != nil {
		return err
	}
	hostID, _ := os.ReadFile("/etc/hostid") // without it, importing a ZFS pool needs -f
	const modprobe = "/bin/rescue-modprobe"
	for _, f := range []struct {
		name, text string
		mode       os.FileMode
	}{
		{sysroot + "/etc/hostid", string(hostID), 0o644},
		{sysroot + "/etc/resolv.conf", resolvConf(args.Resolvers), 0o644},
		{sysroot + "/etc/mdadm/mdadm.conf", "", 0o644}, // the image's version of this file would stop mdadm --assemble --scan
		{sysroot + rescueSSHDConfig, "HostKey " + rescueHostKey + "\nAuthorizedKeysFile " + keysFile +
			"\nAllowUsers root\nAuthenticationMethods publickey\nSubsystem sftp internal-sftp\n", 0o644},
		// The image's own reboot and poweroff need systemd, so BusyBox replaces them.
		{sysroot + "/usr/local/bin/busybox", string(busybox), 0o755},
		{sysroot + "/usr/local/sbin/reboot", "#!/bin/sh\nexec busybox reboot -f\n", 0o755},
		{sysroot + "/usr/local/sbin/poweroff", "#!/bin/sh\nexec busybox poweroff -f\n", 0o755},
		// The initrd lacks the modules of most file systems and ciphers, so this script lets the kernel
		// load modules from the unpacked root.
		{modprobe, "#!/bin/sh\nexec /bin/busybox chroot " + sysroot + " /sbin/modprobe \"$@\"\n", 0o755},
	} {
		if err := atomicfile.Ensure(f.name, f.text, f.mode); err != nil {
			return err
		}
	}
	keygen := rescueCommand(context.Background(), "/usr/bin/ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", rescueHostKey)
	if out, err := keygen.CombinedOutput(); err != nil {
		return fmt.Errorf("generating the SSH host key: %w", tool.WithOutput(err, string(out)))
	}
	return os.WriteFile("/proc/sys/kernel/modprobe", []byte(modprobe), 0o644)
}

// passiveUdevRules lists the udev rules that only describe and name block devices.
var passiveUdevRules = strings.Fields(`50-udev-default.rules 55-dm.rules 60-block.rules 60-persistent-storage.rules
	60-persistent-storage-dm.rules 63-md-raid-arrays.rules 95-dm-notify.rules`)

// StartRescueUdev starts udev with passiveUdevRules, and waits until it knows the disks.
// Without it, lsblk shows every disk as empty and /dev/disk/by-id is missing.
func StartRescueUdev(ctx context.Context) error {
	rules, _ := filepath.Glob(sysroot + "/usr/lib/udev/rules.d/*")
	local, _ := filepath.Glob(sysroot + "/etc/udev/rules.d/*")
	// Delete all other rules from the in-memory root, because they could assemble arrays or import pools.
	for _, rule := range append(rules, local...) {
		if slices.Contains(passiveUdevRules, filepath.Base(rule)) {
			continue
		}
		if err := os.Remove(rule); err != nil {
			return err
		}
	}
	commands := []string{"/usr/bin/udevadm trigger --subsystem-match=block --action=add", "/usr/bin/udevadm settle --timeout=60"}
	if _, err := os.Stat("/run/udev/control"); err != nil { // udevd is not running yet
		commands = slices.Insert(commands, 0, "/usr/lib/systemd/systemd-udevd --daemon")
	}
	for _, command := range commands {
		words := strings.Fields(command)
		cmd := rescueCommand(ctx, words[0], words[1:]...)
		cmd.Env = append(cmd.Env, "SYSTEMD_IGNORE_CHROOT=1")
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("%s: %w", command, err)
		}
	}
	return nil
}

// RescueHostKey returns the public host key that LoadRescueTools generated.
func RescueHostKey() (string, error) {
	key, err := os.ReadFile(sysroot + rescueHostKey + ".pub")
	return strings.TrimSpace(string(key)), err
}

// RunRescueSSHD runs sshd until it exits. Only root can log in, with the keys in the
// file that LoadRescueTools was given.
func RunRescueSSHD(ctx context.Context) error {
	out := &tool.Tail{Limit: 1024}
	cmd := rescueCommand(ctx, "/usr/sbin/sshd", "-D", "-e", "-f", rescueSSHDConfig)
	cmd.Stderr = out
	return tool.WithOutput(cmd.Run(), out.WithFirstError())
}

// RescueShell returns a command that runs a shell on console c, which the caller has opened as tty. The
// shell is bash in the unpacked root or, until LoadRescueTools has succeeded, the initrd's own sh.
func RescueShell(ctx context.Context, c Console, tty *os.File) *exec.Cmd {
	cmd := rescueCommand(ctx, "/bin/bash", "--login")
	if !RescueToolsLoaded() {
		cmd.Path, cmd.Args = "/bin/sh", []string{"sh"}
		cmd.SysProcAttr.Chroot = ""
	}
	cmd.Env = append(cmd.Env, "TERM="+c.Term())
	cmd.Stdin, cmd.Stdout, cmd.Stderr = tty, tty, tty
	cmd.SysProcAttr.Setctty = true // for Ctrl-C and job control
	return cmd
}

// rescueCommand returns a command that runs in the unpacked root, in its own session.
func rescueCommand(ctx context.Context, path string, args ...string) *exec.Cmd {
	cmd := tool.Command(ctx, append([]string{path}, args...), nil)
	cmd.Dir, cmd.SysProcAttr = "/root", &syscall.SysProcAttr{Chroot: sysroot, Setsid: true}
	return cmd.Cmd
}
