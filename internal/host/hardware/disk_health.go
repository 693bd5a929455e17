package hardware

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/tool"
)

const (
	// smartInterval is the least time between two runs of smartctl for a disk. An NVMe drive
	// is asked in every round, because that needs no process.
	smartInterval       = 5 * time.Minute
	diskCheckTimeout    = 30 * time.Second
	maxConcurrentChecks = 4

	// timeoutReason marks a check that the next round repeats: the machine may only have been busy.
	timeoutReason = "its check timed out"
)

// A DiskChecker asks drives for their health in the background, and keeps the last verdicts.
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
	at        time.Time
	running   bool // stays set while a check hangs, so that processes do not pile up
}

// NewDiskChecker returns a checker that calls changed when a verdict changes.
func (m *System) NewDiskChecker(changed func()) *DiskChecker {
	return newDiskChecker(m.checkDisk, changed)
}

func newDiskChecker(check func(context.Context, api.Disk) (api.DiskCondition, string), changed func()) *DiskChecker {
	return &DiskChecker{check: check, changed: changed, slots: make(chan struct{}, maxConcurrentChecks)}
}

// Start starts the checks that are due, or all of them, and forgets disks that are not listed.
// wait returns when those checks have ended or timed out.
func (c *DiskChecker) Start(ctx context.Context, disks []api.Disk, all bool) (wait func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var started sync.WaitGroup
	known := c.disks
	c.disks = map[string]*diskCheck{}
	for _, d := range disks {
		k := cmp.Or(known[deviceKey(d)], &diskCheck{condition: api.DiskPending})
		c.disks[deviceKey(d)] = k
		if hasSMART(d) && !k.running && (all || d.Transport == "NVMe" || k.at.IsZero() || k.reason == timeoutReason || time.Since(k.at) >= smartInterval) {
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
	next := diskCheck{condition: api.DiskUnknown, reason: timeoutReason}
	select {
	case next = <-result:
	case <-ctx.Done():
	}
	c.mu.Lock()
	// After a pause in the checks, the last verdict may have been reported as too old.
	changed := k.condition != next.condition || k.reason != next.reason || time.Since(k.at) >= api.DiskVerdictInterval
	k.condition, k.reason, k.at = next.condition, next.reason, time.Now()
	c.mu.Unlock()
	if changed {
		c.changed()
	}
}

// Verdict returns the last verdict on a disk.
func (c *DiskChecker) Verdict(d api.Disk) api.DiskVerdict {
	c.mu.Lock()
	defer c.mu.Unlock()
	v := api.DiskVerdict{Path: d.Path, Condition: api.DiskPending}
	if !hasSMART(d) {
		v.Condition, v.Reason = api.DiskUnknown, d.Transport+" disks do not report their health"
	} else if k := c.disks[deviceKey(d)]; k != nil && !k.at.IsZero() {
		v.Condition, v.Reason, v.AgeSeconds = k.condition, k.reason, int64(time.Since(k.at)/time.Second)
	}
	return v
}

// MarkFailing checks the disks once, and sets Failing on those that are.
func (m *System) MarkFailing(disks []api.Disk) {
	c := m.NewDiskChecker(func() {})
	c.Start(context.Background(), disks, true)()
	for i, d := range disks {
		if v := c.Verdict(d); v.Condition == api.DiskFailing {
			disks[i].Failing = v.Reason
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
	warnings, err := readCriticalWarnings(d.Path)
	if err != nil {
		return api.DiskUnknown, "cannot read its NVMe health log: " + errorWithoutPath(err)
	}
	return judgeCriticalWarnings(warnings)
}

// readCriticalWarnings returns the first byte of an NVMe drive's SMART / Health Information log.
func readCriticalWarnings(device string) (byte, error) {
	f, err := os.Open(device)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	const (
		adminCommand  = 0xc0484e41 // NVME_IOCTL_ADMIN_CMD
		getLogPage    = 0x02
		healthLog     = 0x02
		healthLogSize = 512
	)
	// The kernel gets the buffer's address as a number, so it must not be Go's memory.
	log, err := unix.Mmap(-1, 0, healthLogSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return 0, err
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
	}{opcode: getLogPage, namespace: 0xffffffff, address: uint64(uintptr(unsafe.Pointer(&log[0]))), length: healthLogSize, dword10: healthLog | (healthLogSize/4-1)<<16}
	status, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), adminCommand, uintptr(unsafe.Pointer(&command)))
	if errno != 0 {
		return 0, errno
	}
	if status != 0 {
		return 0, fmt.Errorf("the drive answered with status %#x", status)
	}
	return log[0], nil
}

// criticalWarnings describes the bits of an NVMe drive's critical warning, lowest first.
var criticalWarnings = []string{"spare capacity is low", "temperature is out of range", "reliability is degraded",
	"media is read-only", "power loss protection has failed", "persistent memory is unreliable", "bit 6", "bit 7"}

func judgeCriticalWarnings(bits byte) (api.DiskCondition, string) {
	if bits == 0 {
		return api.DiskHealthy, ""
	}
	var set []string
	for i, text := range criticalWarnings {
		if bits&(1<<i) != 0 {
			set = append(set, text)
		}
	}
	return api.DiskFailing, "NVMe critical warning: " + strings.Join(set, ", ")
}

// smartctlAsleep is the exit status that smartctl is told to use for a sleeping disk. It
// combines two errors that exclude each other.
const smartctlAsleep = 3

func runSmartctl(ctx context.Context, d api.Disk) (api.DiskCondition, string) {
	args := []string{"smartctl", "--json=c", "--info", "--health", fmt.Sprint("--nocheck=standby,", smartctlAsleep)}
	if d.Transport == "ATA" {
		args = append(args, "--device=sat") // detecting the type could wake the disk
	}
	cmd, out := tool.Command(ctx, append(args, d.Path), nil), &tool.Tail{Limit: 256 << 10}
	cmd.Stdout = out
	err := cmd.Run() // the exit status is a bit mask, and not zero for a failing disk
	switch {
	case errors.Is(err, exec.ErrNotFound):
		return api.DiskUnknown, "smartctl is not installed; install the package smartmontools"
	case cmd.ProcessState == nil:
		return api.DiskUnknown, "cannot run smartctl: " + errorWithoutPath(err)
	case cmd.ProcessState.ExitCode() == smartctlAsleep:
		return api.DiskUnknown, "it is asleep"
	}
	return judgeSmartctl(out.Bytes())
}

// smartctlOutput is the part of smartctl's JSON that holds the verdict.
type smartctlOutput struct {
	Smartctl struct{ Messages []struct{ String string } }
	Support  struct{ Available, Enabled any } `json:"smart_support"`
	Status   struct {
		Passed any // a pointer would turn a value of another type into false
		SCSI   struct {
			Exception string `json:"ie_string"`
		}
	} `json:"smart_status"`
	Attributes struct {
		Table []struct {
			Name       string
			WhenFailed string `json:"when_failed"`
		}
	} `json:"ata_smart_attributes"`
}

func judgeSmartctl(output []byte) (api.DiskCondition, string) {
	var o smartctlOutput
	var oddValue *json.UnmarshalTypeError // the other values are still decoded
	if err := json.Unmarshal(output, &o); err != nil && !errors.As(err, &oddValue) {
		return api.DiskUnknown, "smartctl printed no valid JSON; version 7 or later is needed"
	}
	switch {
	case o.Status.Passed == false:
		var causes []string
		for _, a := range o.Attributes.Table {
			if a.WhenFailed == "now" {
				causes = append(causes, a.Name)
			}
		}
		return api.DiskFailing, inventory.Printable([]byte("SMART: " + cmp.Or(o.Status.SCSI.Exception, strings.Join(causes, ", "), "the drive predicts its failure")))
	case o.Support.Available == false || o.Support.Enabled == false: // a RAID volume passes regardless
		return api.DiskUnknown, "SMART is unavailable or disabled"
	case o.Status.Passed == true:
		return api.DiskHealthy, ""
	case len(o.Smartctl.Messages) > 0:
		return api.DiskUnknown, inventory.Printable([]byte("smartctl: " + o.Smartctl.Messages[0].String))
	}
	return api.DiskUnknown, "smartctl gave no verdict"
}
