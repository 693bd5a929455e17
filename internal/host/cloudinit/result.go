// Package cloudinit reads the outcome of cloud-init's first run on a node that was installed from a cloud image.
package cloudinit

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/stall"
)

const (
	// Either of these files shows that muster installed the system. A script that muster gives to
	// cloud-init writes both. It writes booterFile before it starts the agent. installedFile lies outside
	// the agent's state directory, so that it survives the deletion of that directory.
	booterFile    = "var/lib/muster-host/booter-url"
	installedFile = "var/lib/muster-host.installed"

	// firstBootFile holds the ID of the boot in which cloud-init's first run began. A script that muster
	// gives to cloud-init writes it.
	firstBootFile = "var/lib/cloud/instance/muster-first-boot"
	bootIDFile    = "proc/sys/kernel/random/boot_id"
	// lastResultFile is cloud-init's result on disk. After a reboot, it still describes the first run
	// only if cloud-init does not run again, as when the user data disables it.
	lastResultFile = "var/lib/cloud/data/result.json"

	resultFile = "run/cloud-init/result.json"
	logFile    = "var/log/cloud-init.log"
	// savedFile keeps the result of the first run, because later boots skip the failed modules and then
	// report success. "cloud-init clean" removes the file, along with its own record of what has run.
	savedFile = "var/lib/cloud/data/muster-result.json"

	// deadline is how long after a boot cloud-init may still be running.
	deadline  = 30 * time.Minute
	maxErrors = 8

	flushTimeout = 30 * time.Second
)

// flushDisks is replaced by tests.
var flushDisks = func() { syscall.Sync() }

// startFlush flushes the disks once, and returns a flag that is set when that has finished. Only its first call
// waits, and for at most flushTimeout, because a busy disk can take longer.
var startFlush = sync.OnceValue(func() *atomic.Bool {
	isFinished := new(atomic.Bool)
	_ = stall.Do(flushTimeout, "a disk with unwritten data", func() { // the flag shows a timeout
		flushDisks()
		isFinished.Store(true)
	})
	return isFinished
})

// Result returns the state of cloud-init's first run on the system at root. It leaves the field Mounts
// empty. It returns nil if muster did not install that system.
func Result(root string) *api.FirstBoot {
	read := func(name string) []byte {
		b, _ := os.ReadFile(filepath.Join(root, name)) // any of the files may be missing, which yields nil
		return b
	}
	if read(installedFile) == nil && read(booterFile) == nil {
		return nil
	}
	b := new(api.FirstBoot)
	if json.Unmarshal(read(savedFile), b) == nil {
		return b
	}
	firstBoot := string(read(firstBootFile))
	hasRestarted := firstBoot != "" && firstBoot != string(read(bootIDFile))
	text := read(resultFile)
	if text == nil && hasRestarted {
		text = read(lastResultFile)
	}
	var result struct{ V1 *struct{ Errors []string } }
	json.Unmarshal(text, &result) // a missing or partial file leaves V1 nil
	if result.V1 == nil {         // cloud-init has not finished; the whole seconds of uptime tell whether it is overdue
		uptime, _, _ := strings.Cut(string(read("proc/uptime")), ".")
		if seconds, _ := strconv.Atoi(uptime); time.Duration(seconds)*time.Second > deadline {
			return &api.FirstBoot{CloudInit: api.CloudInitOverdue}
		}
		return &api.FirstBoot{CloudInit: api.CloudInitRunning}
	}
	// cloud-init's result covers only the latest boot, so the log is searched for failures in earlier boots.
	history := readLog(filepath.Join(root, logFile))
	for _, e := range result.V1.Errors {
		history.addFailure(describeError(e))
	}
	b.CloudInit, b.Errors = api.CloudInitFailed, history.problems(hasRestarted)
	b.Errors = b.Errors[:min(len(b.Errors), maxErrors)]
	if len(b.Errors) == 0 {
		// Without the flush, a power cut could undo what is reported as done.
		if !startFlush().Load() {
			return &api.FirstBoot{CloudInit: api.CloudInitRunning} // a later call finds the flush finished
		}
		b.CloudInit = api.CloudInitDone
	}
	if text, err := json.Marshal(b); err == nil {
		atomicfile.Replace(filepath.Join(root, savedFile), text, 0o600) // if this fails, the next call tries again
	}
	return b
}

var errorOfModule = regexp.MustCompile(`^\('(` + moduleName + `)', `)

// describeError summarizes an error from cloud-init's result. It keeps only the name of the failed module,
// because the rest of the text can quote commands and their output.
func describeError(text string) string {
	if m := errorOfModule.FindStringSubmatch(text); m != nil {
		return moduleFailure(m[1])
	}
	return stageFailure
}
