package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/efiboot"
	"muster.internal/internal/sys/atomicfile"
)

// A trial is the first network boot of a new image. If that image does not connect to the control plane in time,
// the machine falls back to the image on its EFI partitions. The state of a trial is kept in these EFI variables
// and not on the pool, because a bad image may be unable to open the pool.
const (
	goodImageNote = "Image" // names the image on the EFI partitions, to which a failed trial falls back
	trialNote     = "Trial" // names the image on trial and the boot that tries it, as "IMAGE BOOT-ID"
)

// A trialTimer is a systemd timer that reboots the machine if a marker file still exists after a deadline.
type trialTimer struct {
	name     string // the name of the marker file in the directory System.Run; also part of the systemd units' names
	failure  string // completes the sentence "the new image has not ..."
	deadline time.Duration
}

var (
	contactTimer = trialTimer{"trial-contact", "reached the control plane", agent.TrialDeadline}
	linkTimer    = trialTimer{"trial-link", "linked", agent.TrialLinkDeadline}
)

// BeginTrial reports whether this network boot is the trial of a new image. If it is, BeginTrial sets the firmware
// to boot from the disks next time. So any reboot or crash falls back to the old image, until EndTrial is called.
func (m *LocalBoot) BeginTrial(t agent.Trial) (bool, error) {
	v, err := efiboot.Open()
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil // the machine has no UEFI
	}
	if err != nil {
		return false, err
	}
	var last agent.Trial
	last.Image, last.BootID, _ = strings.Cut(v.Note(trialNote), " ")
	if !t.IsDue(v.Note(goodImageNote), last) {
		return false, nil
	}
	if err := v.SetNote(trialNote, t.Image+" "+t.BootID); err != nil {
		return false, err
	}
	if err := v.BootNextFromDisk(); err != nil {
		return false, err
	}
	return true, nil
}

// ContinueTrial writes systemd timers that reboot the machine if the new image misses a deadline of its trial.
// The agent cannot watch the deadlines itself, because the agent may be what is broken in that image.
func (m *LocalBoot) ContinueTrial() (err error) {
	if _, _, err := m.goodBoot(); errors.Is(err, fs.ErrNotExist) {
		// The storage pool has no image to fall back to, so the firmware's entries for booting from disk must
		// be left over from an earlier pool. Remove them, and set no timers.
		return m.removeBootEntries()
	}
	units := filepath.Join(filepath.Dir(m.Run), "systemd/system")
	for _, t := range []trialTimer{contactTimer, linkTimer} {
		unit := "muster-" + t.name
		mark := filepath.Join(m.Run, t.name)
		head := "[Unit]\nDescription=Reboot if a new image has not " + t.failure + "\nDefaultDependencies=no\nIgnoreOnIsolate=yes\n"
		timer := head + fmt.Sprintf("[Timer]\nOnActiveSec=%.0f\nAccuracySec=1\n", t.deadline.Seconds())
		// The service only prints a message. systemd reboots when it ends, whether it succeeds or fails.
		service := head + "ConditionPathExists=" + mark + "\nSuccessAction=reboot\nFailureAction=reboot\n" +
			"[Service]\nType=oneshot\nStandardOutput=journal+console\n" +
			"ExecStart=/bin/echo the new image has not " + t.failure + " in time\n"
		err = errors.Join(err,
			atomicfile.Ensure(mark, "", 0o644),
			atomicfile.Ensure(filepath.Join(units, unit+".timer"), timer, 0o644),
			atomicfile.Ensure(filepath.Join(units, unit+".service"), service, 0o644),
			atomicfile.Ensure(filepath.Join(units, "sysinit.target.d", unit+".conf"), "[Unit]\nWants="+unit+".timer\n", 0o644))
	}
	return err
}

// AwaitsTrialContact reports whether a new image has yet to reach the control plane.
func (m *LocalBoot) AwaitsTrialContact() bool {
	_, err := os.Stat(filepath.Join(m.Run, contactTimer.name))
	return err == nil
}

// RecordTrialContact cancels a new image's deadline for reaching the control plane. The later deadline, for
// connecting as a node, remains.
func (m *LocalBoot) RecordTrialContact() error {
	return atomicfile.RemoveIfExists(filepath.Join(m.Run, contactTimer.name))
}

// EndTrial cancels the deadlines of a new image's trial, and the fallback to the disks at the next boot. It does
// nothing if no trial is running.
func (m *LocalBoot) EndTrial() error {
	err := errors.Join(m.RecordTrialContact(), atomicfile.RemoveIfExists(filepath.Join(m.Run, linkTimer.name)))
	if v, openErr := efiboot.Open(); openErr == nil && v.Note(trialNote) != "" {
		err = errors.Join(err, v.CancelBootNext(), v.SetNote(trialNote, ""))
	}
	return err
}
