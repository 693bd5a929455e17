package booter

import (
	"context"
	"net/http"
	"strconv"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

// permitTimeout limits the call that asks the control plane for a setup's permission. After a timeout, the
// machine gets an error and asks again.
const permitTimeout = 10 * time.Second

// serveSetup answers a machine that asks whether its setup may continue. The status 409 means that the setup
// has ended, and any other error that there is no answer. These requests are not recorded in the machine's
// boot trace.
//
// Only the control plane can allow a step that cannot be undone, which the parameter "permit" names. Without
// that parameter, the machine only wants to learn early of a cancellation, and the booter's own list of
// setups is enough.
func (b *Booter) serveSetup(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	if !q.fromMachine || r.Method != http.MethodGet {
		writeError(w, http.StatusForbidden, "this request must be a GET from the machine's own address")
		return
	}
	query := r.URL.Query()
	uuid, err := api.ParseUUID(query.Get("machine"))
	if err != nil {
		writeError(w, http.StatusBadRequest, "the parameter machine is not a UUID")
		return
	}
	if permit := api.SetupPermit(query.Get("permit")); permit != "" {
		ctx, cancel := context.WithTimeout(r.Context(), permitTimeout)
		defer cancel()
		request := api.SetupPermitRequest{Permit: permit, Ticket: r.Header.Get(setup.TicketHeader), MAC: q.mac.String()}
		err = b.install.o.Control.PermitSetup(ctx, uuid, request)
	} else {
		err = b.checkSetupListed(uuid, query.Get("attempt"))
	}
	switch {
	case err == nil:
		writeText(w, r, []byte(setup.Permitted))
	case isFinalRejection(err):
		writeError(w, http.StatusConflict, "the setup has ended")
	default:
		writeError(w, http.StatusServiceUnavailable, "cannot ask the control plane: "+err.Error())
	}
}

// checkSetupListed returns a conflict if the control plane no longer lists the given attempt at a machine's setup.
func (b *Booter) checkSetupListed(uuid, attempt string) error {
	if !b.dir.Live() {
		return api.Problemf(api.CodeUnavailable, "the booter has not heard from it since it started")
	}
	if listed := b.dir.install(uuid); listed == nil || strconv.FormatInt(listed.Attempt, 10) != attempt {
		return api.Problemf(api.CodeConflict, "the setup is not listed")
	}
	return nil
}
