package agent

import (
	"errors"
	"maps"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Uploads keeps a node from sending documents, such as reports, that the control plane already has. It
// asks the control plane for the digests of the stored documents, and so needs no state on the node's disk.
// It asks after the agent starts, after a request fails, and whenever a report is the same as the previous
// one. If the database has lost a document, the node therefore sends it again, even if nobody noticed
// the loss.
//
// The zero value is ready to use. It is not safe for concurrent use.
type Uploads struct {
	stored   map[api.Document]string // digests of the control plane's documents; nil if unknown
	started  bool                    // the control plane has been asked for its digests since the agent started
	reported bool                    // Send was called with a report since the digests were last fetched
}

// Send calls upload unless the control plane already has the given document. The function ask fetches the
// digests of the stored documents, and must call api.LinkService.LinkStored. A document for which
// api.DocumentDigest returns no digest is always sent.
func (u *Uploads) Send(document any, ask func(api.StoredQuery) (api.StoredDocuments, error), upload func() error) error {
	kind, digest := api.DocumentDigest(document)
	if kind == "" {
		return upload()
	}
	r, isReport := document.(resource.Report)
	// Two kinds of report are sent even if they are unchanged: a report that completes a command, and a
	// report of a failure, because that is sent together with the latest log lines.
	completesCommand := r.Trigger == resource.TriggerRequested || r.Trigger == resource.TriggerRetire
	always := isReport && (completesCommand || r.Outcome == resource.OutcomeFailed)
	isRepeatedReport := isReport && u.reported && u.Has(kind, digest)
	if u.stored == nil || (isRepeatedReport && !always) {
		if err := u.query(ask); err != nil {
			return err
		}
	}
	u.reported = u.reported || isReport
	if !always && u.Has(kind, digest) {
		return nil
	}
	if err := upload(); err != nil {
		u.Forget() // the document may have arrived despite the error
		return err
	}
	// The control plane may have stored a shortened document, whose digest differs. Remember the digest of
	// what was sent anyway, because sending it again would have the same result.
	u.stored[kind] = digest
	return nil
}

// query replaces u.stored with the digests that the control plane reports.
func (u *Uploads) query(ask func(api.StoredQuery) (api.StoredDocuments, error)) error {
	u.Forget()
	stored, err := ask(api.StoredQuery{Starting: !u.started})
	// If the control plane rejects the query, assume that it has nothing, and send every document.
	if err != nil && !isRejection(err) {
		return err
	}
	u.started, u.reported = true, false
	u.stored = map[api.Document]string{}
	maps.Copy(u.stored, stored.Digests)
	return nil
}

// Has reports whether the control plane is known to have the document with this digest.
func (u *Uploads) Has(kind api.Document, digest string) bool {
	return u.stored != nil && u.stored[kind] == digest
}

// Polled updates what the control plane is assumed to have after a poll. A failed poll resets
// everything, because the database may have been restored from a backup while it was unreachable. A new
// declaration makes the node send its health report again: a control plane with a restored database
// discards health reports that refer to a declaration generation that it has not issued yet.
func (u *Uploads) Polled(response api.LinkResponse, err error) {
	if err != nil {
		u.Forget()
	} else if response.Declaration != nil {
		delete(u.stored, api.HealthDocument)
	}
}

// Forget makes the next Send ask the control plane again which documents it has.
func (u *Uploads) Forget() { u.stored = nil }

// ErrListNeeded means that the control plane lacks a package list which the agent no longer holds.
var ErrListNeeded = errors.New("the control plane asked for the package list")

// SendSoftware sends the summary of a node's software. It sends the full package list only if the control
// plane asks for it, which happens unless some node has sent the same list. The function send must call
// api.LinkService.LinkSoftware.
func SendSoftware(s api.Software, send func(api.Software) (api.SoftwareReceipt, error)) error {
	receipt, err := send(api.Software{SoftwareSummary: s.SoftwareSummary})
	if err != nil {
		return err
	}
	if !receipt.WantsList {
		return nil
	}
	if len(s.Packages) == 0 {
		return ErrListNeeded
	}
	_, err = send(s)
	return err
}
