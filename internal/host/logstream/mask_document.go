package logstream

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// This file masks the fields of the agent's documents that can quote a program's output. It leaves all other
// fields alone, because a name or a version that happens to occur in a secret must keep its meaning. Each method
// returns a copy.

// Report masks the report of an apply.
func (m *Masker) Report(r resource.Report) resource.Report {
	r.Lines = slices.Clone(r.Lines)
	for i, l := range r.Lines {
		r.Lines[i].Reason = m.Text(l.Reason)
	}
	return r
}

// Poll masks the errors and the results of orders in a poll.
func (m *Masker) Poll(p api.LinkPoll) api.LinkPoll {
	p.RebootError = m.Text(p.RebootError)
	p.Orders = slices.Clone(p.Orders)
	for i, o := range p.Orders {
		if o.Result != nil {
			p.Orders[i].Result = new(m.orderResult(*o.Result))
		}
	}
	return p
}

func (m *Masker) orderResult(r api.OrderResult) api.OrderResult {
	r.Error, r.Skipped = m.Text(r.Error), m.Text(r.Skipped)
	all := slices.Clone(r.Check.Requirements)
	for i, requirement := range all {
		all[i].Faults, all[i].Unchecked = m.eachText(requirement.Faults), m.eachText(requirement.Unchecked)
	}
	r.Check.Requirements = all
	return r
}

// Software masks the package manager's errors in a report of the node's software.
func (m *Masker) Software(s api.Software) api.Software {
	s.RefreshError, s.Unchecked = m.Text(s.RefreshError), m.eachText(s.Unchecked)
	return s
}

// Error returns an error that wraps err and has its masked text, or nil if err is nil.
func (m *Masker) Error(err error) error {
	if err == nil {
		return nil
	}
	return maskedError{m.Text(err.Error()), err}
}

type maskedError struct {
	text  string
	cause error
}

func (e maskedError) Error() string { return e.text }
func (e maskedError) Unwrap() error { return e.cause }

func (m *Masker) eachText(texts []string) []string {
	texts = slices.Clone(texts)
	for i, text := range texts {
		texts[i] = m.Text(text)
	}
	return texts
}
