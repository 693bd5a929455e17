package api

import (
	"context"
	"slices"
)

// DoctorService checks the control plane itself. StatusService describes the fleet.
type DoctorService interface {
	// Diagnose runs every check on the replica of musterd that answers the request. A check that
	// cannot run is reported with CheckFailed, and does not make Diagnose return an error.
	Diagnose(ctx context.Context) (Diagnosis, error)
}

// The operations of DoctorService, and the operation that serves Prometheus metrics.
var (
	OpDiagnose = &Operation{
		Route: "GET /v1/diagnosis", Actions: []Action{ActMetricsRead},
		ID: "diagnose", Summary: "Check the database, certificates, clocks, booters, images and backups",
	}
	OpMetrics = &Operation{
		Route: "GET /metrics", Actions: []Action{ActMetricsRead},
		ID: "metrics", Summary: "Get metrics in the Prometheus text format",
		Custom: true, Produces: "text/plain",
	}
)

// A Diagnosis holds the results of the control plane's checks of itself. It is safe to share with
// others: it contains no secret, and names are the only text in it that a machine or an operator
// supplied.
type Diagnosis struct {
	Checks   []DoctorCheck   `json:"checks" nullable:"false"`
	Settings ReplicaSettings `json:"settings,omitzero"`
}

// A DoctorCheck is the result of one check.
type DoctorCheck struct {
	Name    string      `json:"name"`
	Status  CheckStatus `json:"status" enum:"ok,warning,failed"`
	Message string      `json:"message"`
	Next    string      `json:"next,omitempty"` // what to do; empty if the status is ok
}

// CheckStatus is the outcome of a DoctorCheck.
type CheckStatus string

const (
	CheckOK      CheckStatus = "ok"
	CheckWarning CheckStatus = "warning" // everything works, but may not for long
	CheckFailed  CheckStatus = "failed"
)

// Rank returns 0 for CheckOK, 1 for CheckWarning and 2 for CheckFailed.
func (s CheckStatus) Rank() int {
	return slices.Index([]CheckStatus{CheckOK, CheckWarning, CheckFailed}, s)
}

// Count returns the number of checks whose status is s.
func (d Diagnosis) Count(s CheckStatus) (n int) {
	for _, c := range d.Checks {
		if c.Status == s {
			n++
		}
	}
	return n
}

// ReplicaSettings is the part of a replica's configuration that cannot hold a secret.
type ReplicaSettings struct {
	Listen       string   `json:"listen"`
	URL          string   `json:"url"`
	ConsoleURL   string   `json:"console_url"`
	Names        []string `json:"names,omitempty"` // the names that were configured for the server certificate
	Dir          string   `json:"dir"`
	Database     string   `json:"database"` // SQLite or PostgreSQL
	SharedBlobs  bool     `json:"shared_blobs"`
	SingleSignOn bool     `json:"single_sign_on"`
}
