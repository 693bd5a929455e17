package cloudinit

import (
	"bufio"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
)

const (
	// firstRunMark is the line that a hook in muster's cloud-init configuration adds to cloud-init's log
	// before the first cloud-init module runs.
	firstRunMark = "muster: the first run begins"

	moduleName   = `[a-z][a-z0-9_-]{0,40}`
	stageFailure = "a stage ended with an error"
)

func moduleFailure(name string) string { return "module " + name + " ended with an error" }

var (
	moduleEvent  = regexp.MustCompile(`\]: (?:start|finish): [\w-]+/config-(` + moduleName + `): (?:SUCCESS: \S+ (ran successfully|previously ran))?`)
	failedModule = regexp.MustCompile(`^(?:Failed to run module (` + moduleName + `)|Running module (` + moduleName + `) .*failed)`)
)

// failureWarnings are the warnings in cloud-init's log that make a run count as failed, besides those
// that failedModule matches. Most mean that user data had no effect, which cloud-init's own result
// does not count as an error.
var failureWarnings = []struct{ start, meaning string }{
	{"Ignoring jinja template", "it could not render a Jinja template, and ignored it"},
	{"Could not render jinja template variables", "a Jinja template uses a variable that does not exist"},
	{"Failed loading yaml blob", "it ignored a part that is not valid YAML"},
	{"Failed at merging in cloud config part", "it ignored a #cloud-config part"},
	{"Failed calling handler", "it could not process a part of the user data"},
	{"Failed at registering python file", "it could not load a part handler"},
	{"Unhandled non-multipart", "it ignored user data of an unknown type"},
	{"Unhandled unknown content-type", "it ignored a part of an unknown type"},
	{"Boothooks ", "a boot hook ended with an error"},
	{"failed stage ", stageFailure},
}

// A history is what cloud-init's log says about all boots since the first run began.
//
// cloud-init marks a module as run before it starts it, and skips it in later boots whatever became of it. A power
// cut can also lose the end of the log. A cloud-init module therefore counts as successful only if the log says so.
type history struct {
	failures     []string
	bootFailures []string        // the failures of the latest boot
	succeeded    map[string]bool // has a key for every module that a boot has started or skipped
	module       string          // the module that the log mentioned last
	isFirstBoot  bool
}

// readLog parses cloud-init's log up to its end or the first read error. Errors are ignored, because
// a module counts as successful only if a line that was read says so.
func readLog(name string) *history {
	h := &history{succeeded: map[string]bool{}}
	f, err := os.Open(name)
	if err != nil {
		return h
	}
	defer f.Close()
	for r := bufio.NewReader(f); ; {
		line, _, err := r.ReadLine() // a long line arrives in pieces
		if err != nil {
			return h
		}
		h.addLine(string(line))
	}
}

// A logEvent is what a line of cloud-init's log reports.
type logEvent int

const (
	otherEvent      logEvent = iota
	moduleMentioned          // a module has started, or has ended without success
	moduleSucceeded
	moduleSkipped // because it ran before
	firstRunBegan
	bootBegan
	rebootBegan
)

// A logLine is the meaning of a line of cloud-init's log.
type logLine struct {
	event   logEvent
	module  string // set for the events of a module
	failure string // set for a warning that makes the run count as failed
}

// classifyLine is the only function that knows the wording of cloud-init's log.
func classifyLine(line string) logLine {
	switch m := moduleEvent.FindStringSubmatch(line); {
	case m != nil && m[2] == "ran successfully":
		return logLine{event: moduleSucceeded, module: m[1]}
	case m != nil && m[2] == "previously ran":
		return logLine{event: moduleSkipped, module: m[1]}
	case m != nil:
		return logLine{event: moduleMentioned, module: m[1]}
	case strings.HasSuffix(line, firstRunMark):
		return logLine{event: firstRunBegan}
	case strings.Contains(line, " running 'init-local' "):
		return logLine{event: bootBegan}
	case strings.Contains(line, "Rebooting after upgrade or install"):
		return logLine{event: rebootBegan}
	}
	_, warning, _ := strings.Cut(line, "[WARNING]: ")
	if m := failedModule.FindStringSubmatch(warning); m != nil {
		return logLine{failure: moduleFailure(m[1] + m[2])} // only one of the two groups has matched
	}
	for _, w := range failureWarnings {
		// Ignoring an empty #cloud-config part loses nothing. If the part is invalid rather than empty,
		// cloud-init logs a separate warning.
		if strings.HasPrefix(warning, w.start) && !strings.HasSuffix(warning, ": empty cloud config") {
			return logLine{failure: w.meaning}
		}
	}
	return logLine{}
}

func (h *history) addLine(text string) {
	line := classifyLine(text)
	switch line.event {
	case moduleMentioned, moduleSucceeded, moduleSkipped:
		h.module = line.module
		// If the first boot skips a module, that module already ran when the image was built.
		isSuccess := line.event == moduleSucceeded || (line.event == moduleSkipped && h.isFirstBoot)
		h.succeeded[h.module] = h.succeeded[h.module] || isSuccess
	case firstRunBegan:
		// Forget earlier boots. They happened while the image was built, or before "cloud-init clean".
		h.failures, h.isFirstBoot = slices.Clone(h.bootFailures), true
		clear(h.succeeded)
	case bootBegan:
		h.bootFailures, h.isFirstBoot = nil, false
	case rebootBegan:
		// With package_reboot_if_required, the module ends by rebooting and never logs its success.
		h.succeeded[h.module] = true
	}
	if line.failure != "" {
		h.addFailure(line.failure)
	}
}

func (h *history) addFailure(text string) {
	if !slices.Contains(h.failures, text) {
		h.failures = append(h.failures, text)
	}
	if !slices.Contains(h.bootFailures, text) {
		h.bootFailures = append(h.bootFailures, text)
	}
}

// problems returns the reasons why cloud-init's first run on the machine does not count as a success.
func (h *history) problems(hasRestarted bool) []string {
	all := h.failures
	for _, name := range slices.Sorted(maps.Keys(h.succeeded)) {
		if !h.succeeded[name] && !slices.Contains(h.failures, moduleFailure(name)) {
			all = append(all, "module "+name+" is not known to have finished, and does not run again after a restart")
		}
	}
	if hasRestarted && len(h.succeeded) == 0 {
		all = append(all, "the machine restarted before the agent saw the result, and the log has no record of it")
	}
	return all
}
