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

// The firmware holds the state of a trial, because a bad image may be unable to open the pool.
const (
	goodImageNote = "Image" // the image on the EFI partitions
	trialNote     = "Trial" // the image and boot ID of an agent.Trial
)

// A trialTimer restarts the machine if its file in System.Run still exists after a deadline.
type trialTimer struct {
	name, failure string
	deadline      time.Duration
}

var (
	contactTimer = trialTimer{"trial-contact", "reached the control plane", agent.TrialDeadline}
	linkTimer    = trialTimer{"trial-link", "linked", agent.TrialLinkDeadline}
)

// BeginTrial reports whether this network boot is a trial. If so, the firmware boots the disks
// next, however the boot ends, unless EndTrial is called first.
func (m *LocalBoot) BeginTrial(t agent.Trial) (bool, error) {
	v, err := efiboot.Open()
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	var last agent.Trial
	last.Image, last.BootID, _ = strings.Cut(v.Note(trialNote), " ")
	if !t.IsDue(v.Note(goodImageNote), last) {
		return false, nil
	}
	if err = v.SetNote(trialNote, t.Image+" "+t.BootID); err == nil {
		err = v.BootNextFromDisk()
	}
	return err == nil, err
}

// ContinueTrial hands the deadlines of a trial to the root's systemd, because the agent may be what
// is broken. It ends the trial if the firmware remembers the disks of an earlier pool.
func (m *LocalBoot) ContinueTrial() (err error) {
	if _, _, err := m.goodBoot(); errors.Is(err, fs.ErrNotExist) {
		return m.forgetBootDisks()
	}
	units := filepath.Join(filepath.Dir(m.Run), "systemd/system")
	for _, t := range []trialTimer{contactTimer, linkTimer} {
		unit, mark := "muster-"+t.name, filepath.Join(m.Run, t.name)
		head := "[Unit]\nDescription=Reboot if a new image has not " + t.failure + "\nDefaultDependencies=no\nIgnoreOnIsolate=yes\n"
		err = errors.Join(err,
			atomicfile.Ensure(mark, "", 0o644),
			atomicfile.Ensure(filepath.Join(units, unit+".timer"), head+fmt.Sprintf("[Timer]\nOnActiveSec=%.0f\nAccuracySec=1\n", t.deadline.Seconds()), 0o644),
			atomicfile.Ensure(filepath.Join(units, unit+".service"), head+"ConditionPathExists="+mark+"\nSuccessAction=reboot\nFailureAction=reboot\n"+
				"[Service]\nType=oneshot\nStandardOutput=journal+console\nExecStart=/bin/echo the new image has not "+t.failure+" in time\n", 0o644),
			atomicfile.Ensure(filepath.Join(units, "sysinit.target.d", unit+".conf"), "[Unit]\nWants="+unit+".timer\n", 0o644))
	}
	return err
}

// AwaitsTrialContact reports whether a new image has yet to reach the control plane.
func (m *LocalBoot) AwaitsTrialContact() bool {
	_, err := os.Stat(filepath.Join(m.Run, contactTimer.name))
	return err == nil
}

// RecordTrialContact leaves a new image only the deadline for linking.
func (m *LocalBoot) RecordTrialContact() error {
	return atomicfile.RemoveIfExists(filepath.Join(m.Run, contactTimer.name))
}

// EndTrial cancels the deadlines and the fallback, if there are any.
func (m *LocalBoot) EndTrial() error {
	err := errors.Join(m.RecordTrialContact(), atomicfile.RemoveIfExists(filepath.Join(m.Run, linkTimer.name)))
	if v, openErr := efiboot.Open(); openErr == nil && v.Note(trialNote) != "" {
		err = errors.Join(err, v.CancelBootNext(), v.SetNote(trialNote, ""))
	}
	return err
}
