package doctor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/metrics"
	"muster.internal/internal/sys/safego"
)

// doctorChecks lists the checks of Diagnose. Their messages go into support bundles, so they
// quote nothing but names and numbers.
var doctorChecks = []struct {
	name string
	run  func(*Service, context.Context) (api.DoctorCheck, error)
}{
	{"database", (*Service).checkDatabase},
	{"database-module", (*Service).checkDatabaseModule},
	{"schema", (*Service).checkSchema},
	{"disk-space", (*Service).checkDiskSpace},
	{"lag", (*Service).checkLag},
	{"panics", (*Service).checkPanics},
	{"audit-log", (*Service).checkAuditLog},
	{"recovery", (*Service).checkRecovery},
	{"backup", (*Service).checkBackup},
	{"replicas", (*Service).checkReplicas},
	{"upgrade", (*Service).checkUpgrade},
	{"certificates", (*Service).checkCertificates},
	{"node-certificates", (*Service).checkNodeCertificates},
	{"server-clocks", (*Service).checkServerClocks},
	{"node-clocks", (*Service).checkNodeClocks},
	{"booter-clocks", (*Service).checkBooterClocks},
	{"booters", (*Service).checkBooters},
	{"images", (*Service).checkImages},
}

// checkTimeout is how long Diagnose waits for a check. It is below the clients' timeout.
const checkTimeout = 15 * time.Second

// Diagnose runs all checks, and returns their results together with this replica's settings.
func (s *Service) Diagnose(ctx context.Context) (api.Diagnosis, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return api.Diagnosis{Checks: s.runChecks(ctx), Settings: api.ReplicaSettings{
		Listen: s.cfg.Listen, URL: s.URL, ConsoleURL: s.BrowserURL(), Names: s.cfg.Names, Dir: s.Dir,
		Database: s.engineName(), SharedBlobs: s.Blobs.Shared, SingleSignOn: s.cfg.SingleSignOn,
	}}, nil
}

// runChecks runs the checks concurrently, so that a check that hangs does not use up the others' time.
func (s *Service) runChecks(ctx context.Context) []api.DoctorCheck {
	results := make([]api.DoctorCheck, len(doctorChecks))
	var running sync.WaitGroup
	for i, check := range doctorChecks {
		safego.Go(&running, func() {
			var result api.DoctorCheck
			err := safego.Call(func() (err error) {
				result, err = check.run(s, ctx)
				return err
			})
			if err != nil {
				result = s.checkError(check.name, err)
			}
			result.Name = check.name
			results[i] = result
		})
	}
	running.Wait()
	return results
}

// checkError returns the result of a check that could not run. It quotes the error only if that is an
// api.Problem, because other errors may contain details that must stay out of a support bundle.
func (s *Service) checkError(name string, err error) api.DoctorCheck {
	s.Log.Warn("cannot run a check of muster doctor", "check", name, "error", err)
	message := "could not be checked"
	if p := new(api.Problem); errors.As(err, &p) {
		message += ": " + p.Error()
	}
	return failedCheck("see the musterd log for the cause", "%s", message)
}

func okCheck(format string, args ...any) api.DoctorCheck {
	return api.DoctorCheck{Status: api.CheckOK, Message: fmt.Sprintf(format, args...)}
}

// warningCheck returns a warning with a formatted message. nextStep tells the operator what to do.
func warningCheck(nextStep, format string, args ...any) api.DoctorCheck {
	return api.DoctorCheck{Status: api.CheckWarning, Message: fmt.Sprintf(format, args...), Next: nextStep}
}

// failedCheck returns a failure with a formatted message. nextStep tells the operator what to do.
func failedCheck(nextStep, format string, args ...any) api.DoctorCheck {
	return api.DoctorCheck{Status: api.CheckFailed, Message: fmt.Sprintf(format, args...), Next: nextStep}
}

// maxFindings is the number of findings that one check describes.
const maxFindings = 3

// summarize combines the findings of a check into one result, which has the status of the worst finding
// and describes up to maxFindings findings, worst first. Without findings, it returns its second argument.
func summarize(findings []api.DoctorCheck, ok api.DoctorCheck) api.DoctorCheck {
	if len(findings) == 0 {
		return ok
	}
	slices.SortStableFunc(findings, func(a, b api.DoctorCheck) int { return b.Status.Rank() - a.Status.Rank() })
	var messages, steps []string
	for _, f := range findings[:min(len(findings), maxFindings)] {
		messages = append(messages, f.Message)
		if !slices.Contains(steps, f.Next) {
			steps = append(steps, f.Next)
		}
	}
	if more := len(findings) - maxFindings; more > 0 {
		messages = append(messages, fmt.Sprintf("and %d more", more))
	}
	return api.DoctorCheck{Status: findings[0].Status, Message: strings.Join(messages, "; "), Next: strings.Join(steps, "; ")}
}

const day = 24 * time.Hour

// formatSpan formats a duration in whole days, hours or minutes.
func formatSpan(d time.Duration) string {
	switch {
	case d >= 2*day:
		return api.Count(int64(d.Round(day)/day), "day")
	case d >= 2*time.Hour:
		return api.Count(int64(d.Round(time.Hour)/time.Hour), "hour")
	}
	return api.Count(int64(d/time.Minute), "minute")
}

var doctorGauge = metrics.Gauge("muster_doctor_status",
	"The result of a check of `muster doctor`, at most five minutes old: 0 is ok, 1 a warning and 2 failed.", "check")

// doctorMetricsTTL is how long the results of doctorChecks are cached for metrics. The checks write to
// the database and list all blobs, which is too expensive for every scrape.
const doctorMetricsTTL = 5 * time.Minute

// newDoctorCollector returns a collector of the checks' results.
func newDoctorCollector(s *Service) func(context.Context, metrics.Scrape) {
	var mu sync.Mutex
	var results []api.DoctorCheck
	var checkedAt time.Time
	return func(ctx context.Context, scrape metrics.Scrape) {
		mu.Lock()
		defer mu.Unlock()
		if results == nil || s.Now().Sub(checkedAt) >= doctorMetricsTTL {
			results, checkedAt = s.runChecks(ctx), s.Now()
			if ctx.Err() != nil {
				results = nil // the checks failed because the scrape had ended
			}
		}
		for _, r := range results {
			scrape.Add(doctorGauge, float64(r.Status.Rank()), r.Name)
		}
	}
}
