package hardware

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/stall"
)

const (
	// smartInterval is the least time between two runs of smartctl for a disk. An NVMe drive
	// is checked on every call of DiskChecker.Start, because that takes only an ioctl.
	smartInterval       = 5 * time.Minute
	diskCheckTimeout    = 30 * time.Second
	maxConcurrentChecks = 4

	timeoutReason = "its check timed out"
)

// A DiskChecker asks drives for their health in the background, and keeps each drive's latest result.
// No method waits for a drive longer than diskCheckTimeout.
type DiskChecker struct {
	check   func(context.Context, api.Disk) (api.DiskCondition, string)
	changed func()
	slots   chan struct{}

	mu    sync.Mutex
	disks map[string]*diskCheck // by deviceKey
}

type diskCheck struct {
	condition api.DiskCondition
	reason    string
	timedOut  bool      // the next call of Start repeats the check, because the machine may only have been busy
	at        time.Time // when condition and reason were determined
	askedAt   time.Time
	running   bool // stays set while a check hangs, so that processes do not pile up
}

// NewDiskChecker returns a checker that calls the given function whenever a disk's health changes.
func (m *System) NewDiskChecker(changed func()) *DiskChecker {
	return newDiskChecker(m.checkDisk, changed)
}

func newDiskChecker(check func(context.Context, api.Disk) (api.DiskCondition, string), changed func()) *DiskChecker {
	return &DiskChecker{check: check, changed: changed, slots: make(chan struct{}, maxConcurrentChecks)}
}

// Start starts the health checks that are due for the given disks or, if checkAll is true, a check of
// every one. It forgets the results for all other disks. The returned function waits until the started
// checks have ended or timed out.
func (c *DiskChecker) Start(ctx context.Context, disks []api.Disk, checkAll bool) (wait func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var started sync.WaitGroup
	known := c.disks
	c.disks = map[string]*diskCheck{}
	for _, d := range disks {
		if d.Unusable != "" { // forget the disk's last result, so that the disk is checked as soon as it recovers
			continue
		}
		k := cmp.Or(known[deviceKey(d)], &diskCheck{condition: api.DiskPending})
		c.disks[deviceKey(d)] = k
		if !hasSMART(d) || k.running {
			continue
		}
		isStale := k.at.IsZero() || k.timedOut || time.Since(k.askedAt) >= smartInterval
		if checkAll || isStale || d.Transport == "NVMe" {
			k.running = true
			started.Go(func() { c.run(ctx, d, k) })
		}
	}
	return started.Wait
}

func hasSMART(d api.Disk) bool { return oneOf(d.Transport, "NVMe", "ATA", "SCSI") }

// run checks one disk. A process that waits for a dying drive cannot be killed, so run
// abandons it at the timeout.
func (c *DiskChecker) run(ctx context.Context, d api.Disk, k *diskCheck) {
	c.slots <- struct{}{}
	defer func() { <-c.slots }()
	ctx, cancel := context.WithTimeout(ctx, diskCheckTimeout)
	defer cancel()
	result := make(chan diskCheck, 1)
	go func() {
		condition, reason := c.check(ctx, d)
		c.mu.Lock()
		defer c.mu.Unlock()
		k.running = false
		if ctx.Err() == nil {
			result <- diskCheck{condition: condition, reason: reason}
		}
	}()
	next := diskCheck{condition: api.DiskUnknown, reason: timeoutReason, timedOut: true}
	select {
	case next = <-result:
	case <-ctx.Done():
	}
	c.mu.Lock()
	if next.condition == api.DiskUnknown && k.condition == api.DiskWarning {
		// Keep the warning. A drive that cannot be asked, as when it is asleep, still has its fault.
		next = *k
	} else {
		next.at = time.Now()
	}
	// After a long gap between checks, the disk's previous result may have been reported as too old. A new
	// result then counts as a change even if it is the same, so that it gets reported.
	changed := k.condition != next.condition || k.reason != next.reason || next.at.Sub(k.at) >= api.DiskVerdictInterval
	k.condition, k.reason = next.condition, next.reason
	k.at, k.askedAt = next.at, time.Now()
	k.timedOut = next.timedOut
	c.mu.Unlock()
	if changed {
		c.changed()
	}
}

// Verdict returns the result of a disk's latest health check, or DiskPending if none has finished yet.
func (c *DiskChecker) Verdict(d api.Disk) api.DiskVerdict {
	c.mu.Lock()
	defer c.mu.Unlock()
	v := api.DiskVerdict{Path: d.Path, Condition: api.DiskPending}
	if !hasSMART(d) {
		v.Condition, v.Reason = api.DiskUnknown, d.Transport+" disks do not report their health"
	} else if k := c.disks[deviceKey(d)]; k != nil && !k.at.IsZero() {
		v.Condition, v.Reason = k.condition, k.reason
		v.AgeSeconds = int64(time.Since(k.at) / time.Second)
	}
	return v
}

// MarkFaults checks the disks once, and sets Failing or Warning on those that have a fault. A disk on
// USB gets a Warning too, for the operator who selects it for a setup.
func (m *System) MarkFaults(disks []api.Disk) {
	c := m.NewDiskChecker(func() {})
	wait := c.Start(context.Background(), disks, true)
	wait()
	for i, d := range disks {
		if v := c.Verdict(d); v.Condition == api.DiskFailing {
			disks[i].Failing = v.Reason
		} else if v.Condition == api.DiskWarning {
			disks[i].Warning = v.Reason
		} else if d.USB {
			disks[i].Warning = "it is attached by USB"
		}
	}
}

func (m *System) checkDisk(ctx context.Context, d api.Disk) (api.DiskCondition, string) {
	if m.IsErasing != nil && m.IsErasing(d) {
		return api.DiskUnknown, "it is being erased"
	}
	if d.Transport != "NVMe" {
		return runSmartctl(ctx, d)
	}
	log, err := readHealthLog(d.Path)
	if err != nil {
		return api.DiskUnknown, "cannot read its NVMe health log: " + errorWithoutPath(err)
	}
	return judgeHealthLog(log)
}

// readHealthLog returns an NVMe drive's SMART / Health Information log.
func readHealthLog(device string) ([]byte, error) {
	f, err := os.Open(device)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	const (
		adminCommand  = 0xc0484e41 // NVME_IOCTL_ADMIN_CMD
		getLogPage    = 0x02
		healthLog     = 0x02
		healthLogSize = 512
	)
	// The kernel gets the buffer's address as a number, so the buffer must be outside the memory that Go
	// may move or free.
	log, err := unix.Mmap(-1, 0, healthLogSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, err
	}
	defer unix.Munmap(log)
	command := struct { // nvme_passthru_cmd in linux/nvme_ioctl.h
		opcode    uint8
		_         [3]byte
		namespace uint32
		_         [16]byte
		address   uint64
		_         uint32
		length    uint32
		dword10   uint32
		_         [28]byte
	}{
		opcode:    getLogPage,
		namespace: 0xffffffff, // the whole controller
		address:   uint64(uintptr(unsafe.Pointer(&log[0]))),
		length:    healthLogSize,
		dword10:   healthLog | (healthLogSize/4-1)<<16, // the log page, and its length in dwords minus one
	}
	status, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), adminCommand, uintptr(unsafe.Pointer(&command)))
	if errno != 0 {
		return nil, errno
	}
	if status != 0 {
		return nil, fmt.Errorf("the drive answered with status %#x", status)
	}
	return bytes.Clone(log), nil
}

// smartctlAsleep is the exit status that smartctl is told to use for a sleeping disk. No real failure
// has this status, because its two bits stand for errors that cannot occur together.
const smartctlAsleep = 3

func runSmartctl(ctx context.Context, d api.Disk) (api.DiskCondition, string) {
	args := []string{"smartctl", "--json=c", "--info", "--health", "--attributes"}
	if d.Transport == "SCSI" {
		args = append(args, "--log=error")
	}
	args = append(args, fmt.Sprint("--nocheck=standby,", smartctlAsleep))
	if d.Transport == "ATA" {
		args = append(args, "--device=sat") // detecting the type could wake the disk
	}
	cmd := tool.Command(ctx, append(args, d.Path), nil)
	out := &tool.Tail{Limit: 256 << 10}
	cmd.Stdout = out
	err := cmd.Run() // the exit status is a bit mask, and not zero for a failing disk
	switch {
	case errors.Is(err, exec.ErrNotFound):
		return api.DiskUnknown, "smartctl is not installed; install the package smartmontools"
	case errors.Is(err, stall.ErrNoAnswer):
		return api.DiskUnknown, timeoutReason
	case cmd.ProcessState == nil:
		return api.DiskUnknown, "cannot run smartctl: " + errorWithoutPath(err)
	case cmd.ProcessState.ExitCode() == smartctlAsleep:
		return api.DiskUnknown, "it is asleep"
	}
	return judgeSmartctl(out.Bytes())
}
