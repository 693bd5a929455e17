// Package cloudinit reads the outcome of cloud-init's first run on a node that was installed from a cloud image.
package cloudinit

import (
	"bufio"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
)

const (
	// The seed's hook writes these, the first before it starts the agent. The second outlasts the agent's state.
	booterFile, installedFile = "var/lib/muster-host/booter-url", "var/lib/muster-host.installed"

	resultFile = "run/cloud-init/result.json"
	logFile    = "var/log/cloud-init.log"
	// savedFile keeps the first result. Later boots succeed, because they skip what has failed. Like the
	// record of what has run, it is removed by "cloud-init clean".
	savedFile = "var/lib/cloud/data/muster-result.json"

	// deadline is how long after a boot cloud-init may still be running.
	deadline  = 30 * time.Minute
	maxErrors = 8
)

// Result returns the state of the first run on the system at root, without Mounts. It returns nil if muster
// did not install that system.
func Result(root string) *api.FirstBoot {
	read := func(name string) []byte {
		b, _ := os.ReadFile(filepath.Join(root, name)) // each is missing in some state
		return b
	}
	if read(installedFile) == nil && read(booterFile) == nil {
		return nil
	}
	b := new(api.FirstBoot)
	if json.Unmarshal(read(savedFile), b) == nil {
		return b
	}
	var result struct{ V1 struct{ Errors []string } }
	if json.Unmarshal(read(resultFile), &result) != nil {
		uptime, _, _ := strings.Cut(string(read("proc/uptime")), ".")
		if seconds, _ := strconv.Atoi(uptime); time.Duration(seconds)*time.Second > deadline {
			return &api.FirstBoot{CloudInit: api.CloudInitOverdue}
		}
		return &api.FirstBoot{CloudInit: api.CloudInitRunning}
	}
	b.Errors = append(ignoredParts(filepath.Join(root, logFile)), describeErrors(result.V1.Errors)...)
	if b.CloudInit, b.Errors = api.CloudInitDone, b.Errors[:min(len(b.Errors), maxErrors)]; len(b.Errors) > 0 {
		b.CloudInit = api.CloudInitFailed
	}
	if text, err := json.Marshal(b); err == nil {
		atomicfile.Replace(filepath.Join(root, savedFile), text, 0o600) // the next call tries again
	}
	return b
}

// describeErrors returns only the names of the modules that failed. The rest can quote commands and their output.
func describeErrors(errors []string) (all []string) {
	module := regexp.MustCompile(`^\('([a-z][a-z0-9_-]{0,40})', `)
	for _, e := range errors {
		text := "a stage ended with an error"
		if m := module.FindStringSubmatch(e); m != nil {
			text = "module " + m[1] + " ended with an error"
		}
		if !slices.Contains(all, text) {
			all = append(all, text)
		}
	}
	return all
}

// ignoredParts returns the warnings in cloud-init's log that mean that user data had no effect. Its result
// counts none of them as an error.
func ignoredParts(log string) (all []string) {
	f, err := os.Open(log)
	if err != nil {
		return nil
	}
	defer f.Close()
	warnings := []struct{ start, meaning string }{
		{"Ignoring jinja template", "it could not render a Jinja template, and ignored it"},
		{"Could not render jinja template variables", "a Jinja template uses a variable that does not exist"},
		{"Failed loading yaml blob", "it ignored a part that is not valid YAML"},
		{"Failed at merging in cloud config part", "it ignored a #cloud-config part"},
		{"Failed calling handler", "it could not process a part of the user data"},
		{"Failed at registering python file", "it could not load a part handler"},
		{"Unhandled non-multipart", "it ignored user data of an unknown type"},
		{"Unhandled unknown content-type", "it ignored a part of an unknown type"},
		{"Boothooks ", "a boot hook ended with an error"},
	}
	for r := bufio.NewReader(f); ; {
		line, _, err := r.ReadLine() // a long line arrives in pieces
		if err != nil {
			return all
		}
		_, message, _ := strings.Cut(string(line), "[WARNING]: ")
		for _, w := range warnings {
			if strings.HasPrefix(message, w.start) && !slices.Contains(all, w.meaning) {
				all = append(all, w.meaning)
			}
		}
	}
}
