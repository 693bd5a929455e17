package logstream

import (
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// excerptTimeout limits how long a report to the control plane may be delayed by reading log lines for it.
const excerptTimeout = 2 * time.Second

// An excerptKey identifies one failure of a placement.
type excerptKey struct {
	id, reason        string
	generation, since int64
}

// AnnotateReport returns r with the last log lines of its failed services and containers. The report of a
// revert no longer has the failure that caused it, so there the workloads that the revert changed get their lines.
func (s *Server) AnnotateReport(r resource.Report) resource.Report {
	ctx, cancel := context.WithTimeout(s.ctx, excerptTimeout)
	defer cancel()
	r.Lines = slices.Clone(r.Lines)
	count := 0
	followsFailure := len(r.Reverts) > 0 && r.Outcome == resource.OutcomeFailed
	for i, l := range r.Lines {
		needsLog := l.Outcome == resource.OutcomeFailed || followsFailure && l.Outcome == resource.OutcomeChanged
		if needsLog && l.Ref.HasLog() && count < api.MaxLogExcerpts {
			r.Lines[i].Log = s.readExcerpt(ctx, []resource.Ref{l.Ref})
			count++
		}
	}
	return r
}

// AnnotateHealth returns a copy of the given results in which the unhealthy placements have their last log
// lines. It reads the lines only once for each failure. Otherwise a failing service that keeps logging would
// change the results all the time, and each change would be sent to the control plane.
func (s *Server) AnnotateHealth(all []api.PlacementHealth) []api.PlacementHealth {
	ctx, cancel := context.WithTimeout(s.ctx, excerptTimeout)
	defer cancel()
	s.mu.Lock()
	declared, known := s.declared, s.excerpts
	s.mu.Unlock()
	all = slices.Clone(all)
	current := map[excerptKey][]string{}
	for i, h := range all {
		refs := declared.WorkloadOf(h.ID)
		if h.Healthy || len(refs) == 0 || len(current) == api.MaxLogExcerpts {
			continue
		}
		key := excerptKey{h.ID, h.Reason, h.Generation, h.Since.UnixNano()}
		lines, found := known[key]
		if !found {
			lines = s.readExcerpt(ctx, refs)
		}
		all[i].Log, current[key] = lines, lines
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.excerpts = current
	return all
}

// maxOutputBytes is the length to which SanitizeOutput shortens a line of a command's output. It leaves
// room for a prefix within the length that the control plane accepts.
const maxOutputBytes = 200

// SanitizeLine returns a line of a command's output without secrets and unprintable characters.
func (s *Server) SanitizeLine(line string) string {
	return api.OneLine(s.Secrets.sanitize(api.LogLine{Message: line}).Message)
}

// SanitizeOutput is like SanitizeLine, and shortens the line.
func (s *Server) SanitizeOutput(line string) string {
	line = s.SanitizeLine(line)
	if len(line) > maxOutputBytes {
		line = strings.ToValidUTF8(line[:maxOutputBytes], "") + "…"
	}
	return line
}

// withCauses returns refs together with the units that keep those workloads from running.
func (s *Server) withCauses(ctx context.Context, refs []resource.Ref) []resource.Ref {
	if s.Causes == nil {
		return refs
	}
	all := slices.Clone(refs)
	for _, ref := range refs {
		for _, cause := range s.Causes(ctx, ref) {
			if cause.HasLog() && !slices.Contains(all, cause) && len(all) < api.MaxLogSources {
				all = append(all, cause)
			}
		}
	}
	return all
}

// readExcerpt returns the last lines of the logs of refs and of the units that keep them from running, or nil
// if the logs cannot be read.
func (s *Server) readExcerpt(ctx context.Context, refs []resource.Ref) (lines []string) {
	sources, err := s.openSources(s.withCauses(ctx, refs))
	if err != nil {
		return nil
	}
	past, err := s.readTail(ctx, sources, api.MaxLogExcerptLines, time.Time{})
	if err != nil {
		return nil
	}
	for _, l := range past.lines {
		lines = append(lines, l.Source+": "+l.Message)
	}
	return api.SanitizeLogExcerpt(lines)
}
