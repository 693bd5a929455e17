package storage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/mdraid"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// headSize is how much of a disk holds the boot sector, with sectors of any size.
	headSize = 4 << 10
	// The boot sector ends with the MBR's partition table and bootSignature.
	mbrTableOffset      = 446
	bootSignatureOffset = 510
	bootSectorSize      = 512
	bootSignature       = "\x55\xaa"

	// rebuildPollInterval is how often the agent looks at a mirror that is copying data. At other times, it
	// waits for the kernel's events, for at most idlePollInterval.
	rebuildPollInterval = 2 * time.Second
	idlePollInterval    = 10 * time.Minute
)

// WatchMirror looks after the mirror that holds the root file system, until ctx is done. It returns at once if
// there is no such mirror. It calls changed when the mirror's members or the progress of a rebuild have changed.
// The argument rebuilt is true if a new disk has just become complete and bootable.
func (m *PoolManager) WatchMirror(ctx context.Context, changed func(rebuilt bool)) {
	r := &mirror{m}
	if s, err := r.read(); s == nil && err == nil {
		return
	}
	last, lastFailure := "", ""
	for ctx.Err() == nil {
		// The kernel signals the events that occur after the file was opened.
		events, _ := os.Open(filepath.Join(m.Root, "proc/mdstat")) // without the file, the wait below times out
		wait := rebuildPollInterval
		err := r.locked(func(s *mirrorState) error {
			rebuilt, err := r.updateBootability(s)
			activity := r.describeActivity(s.Array)
			if activity == "" && err == nil {
				wait = idlePollInterval
			}
			state := fmt.Sprint(s.Members, activity)
			if rebuilt || state != last {
				changed(rebuilt)
			}
			last = state
			return err
		})
		if err != nil && err.Error() != lastFailure {
			lastFailure = err.Error()
			m.Log.Warn("cannot look after the mirror; will retry", "reason", err)
		}
		awaitEvent(ctx, events, wait)
		events.Close()
	}
}

// awaitEvent waits until /proc/mdstat signals an event, the timeout has passed, or ctx is done.
func awaitEvent(ctx context.Context, mdstat *os.File, timeout time.Duration) {
	canceled, cancel, err := os.Pipe()
	if err != nil {
		_ = ctxtime.Sleep(ctx, timeout) // the caller checks ctx
		return
	}
	defer canceled.Close()
	defer cancel.Close()
	stop := context.AfterFunc(ctx, func() { cancel.Close() })
	defer stop()
	files := []unix.PollFd{{Fd: int32(mdstat.Fd()), Events: unix.POLLPRI}, {Fd: int32(canceled.Fd()), Events: unix.POLLIN}}
	_, _ = unix.Poll(files, int(timeout.Milliseconds())) // an interrupted wait only causes an early look
}

// updateBootability keeps each member that is receiving its data from being booted, and makes it bootable once
// it has all of it. It needs no record of its own, so it continues after a power cut, and also covers a disk that
// an operator has added with mdadm. It reports whether a member has become bootable.
func (r *mirror) updateBootability(s *mirrorState) (rebuilt bool, err error) {
	for _, member := range s.Members {
		switch {
		case !member.IsActive():
		case !member.InSync:
			// A write to the mirror's boot sector, as by grub-install, reaches this member too, so look every time.
			err = errors.Join(err, r.hideFromFirmware(s.Array, member.Device))
		case member.WriteMostly:
			revealErr := r.revealToFirmware(s.Array, member)
			rebuilt = rebuilt || revealErr == nil
			err = errors.Join(err, revealErr)
		}
	}
	if s.Sync.Action == mdraid.Frozen {
		err = errors.Join(err, r.set(s.Array, "sync_action", string(mdraid.Idle)))
	}
	return rebuilt, err
}

// setBootable makes the boot sector at the start of head valid or invalid, by inverting the bits of its partition
// table and signature. That loses nothing, so a hidden disk can be revealed even if it has become the only one.
//
// BIOS, GRUB and Linux ignore a disk without the signature. UEFI firmware based on EDK II does not check the
// signature, but ignores a GPT without the protective entry in the MBR's table (UEFI 2.10, section 5.2.3).
func setBootable(head []byte, bootable bool) {
	const hiddenSignature = "\xaa\x55"
	signature := string(head[bootSignatureOffset:bootSectorSize])
	mustHide := !bootable && signature == bootSignature
	mustReveal := bootable && signature == hiddenSignature
	if !mustHide && !mustReveal {
		return
	}
	for i := mbrTableOffset; i < bootSectorSize; i++ {
		head[i] = ^head[i]
	}
}

// hideFromFirmware gives a member the head of the mirror with an invalid boot sector. A rebuild copies the boot
// loader first, so after a power cut the firmware would start a loader whose kernel is not on the disk yet.
//
// The member is marked write-mostly first. That keeps the mirror from reading the altered sector. The mark is
// stored in the member's superblock, so it also records that revealToFirmware has yet to run.
func (r *mirror) hideFromFirmware(a *mdraid.Array, device string) error {
	if member := a.Member(device); member != nil && !member.WriteMostly {
		if err := r.set(a, member.Entry+"/state", "writemostly"); err != nil {
			return err
		}
	}
	hidden, err := readHead(r.devicePath(a.Device))
	if err != nil {
		return err
	}
	setBootable(hidden, false)
	current, err := readHead(r.devicePath(device))
	if err != nil {
		return err
	}
	if bytes.Equal(current, hidden) {
		return nil
	}
	return writeHead(r.devicePath(device), hidden)
}

// revealToFirmware undoes hideFromFirmware for a member that has all the data.
func (r *mirror) revealToFirmware(a *mdraid.Array, member mdraid.Member) error {
	head, err := readHead(r.devicePath(a.Device))
	if err != nil {
		return err
	}
	setBootable(head, true) // the head comes from the hidden member if the other disk has failed since the rebuild
	if err := writeHead(r.devicePath(a.Device), head); err != nil {
		return err
	}
	written, err := readHead(r.devicePath(member.Device))
	if err != nil {
		return err
	}
	if !bytes.Equal(written, head) {
		return fmt.Errorf("%s has not stored the mirror's boot sector", r.devicePath(member.Device))
	}
	return r.set(a, member.Entry+"/state", "-writemostly")
}

func readHead(device string) ([]byte, error) {
	f, err := os.Open(device)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	dropCache(f)
	head := make([]byte, headSize)
	_, err = f.ReadAt(head, 0)
	return head, err
}

func writeHead(device string, head []byte) error {
	f, err := os.OpenFile(device, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.WriteAt(head, 0); err != nil {
		return err
	}
	return f.Sync()
}
