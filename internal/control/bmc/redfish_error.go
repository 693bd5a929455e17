package bmc

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A statusError is an HTTP error status from a BMC. Of the response body it keeps only the Redfish
// message ID, because the rest can quote the request, which may contain a password.
type statusError struct {
	code        int
	messageID   string
	offersBasic bool // the WWW-Authenticate header offers Basic authentication
	isLogin     bool // the request was to open a session
}

// messageID matches Redfish message IDs such as Base.1.8.PropertyNotWritable.
var messageID = regexp.MustCompile(`^\w{1,32}(\.\d{1,4}){1,3}\.\w{1,64}$`)

// newStatusError returns the statusError for a response. It marks the error as temporary if the status
// justifies a retry whatever the request was.
func newStatusError(resp *http.Response, body []byte) error {
	e := &statusError{code: resp.StatusCode}
	e.offersBasic = strings.Contains(strings.ToLower(strings.Join(resp.Header.Values("WWW-Authenticate"), " ")), "basic")
	var doc struct {
		Error struct {
			Code    string
			Details []struct{ MessageID string } `json:"@Message.ExtendedInfo"`
		}
	}
	json.Unmarshal(body, &doc) // if the body is not JSON, the status code alone describes the error
	ids := []string{}
	for _, d := range doc.Error.Details {
		ids = append(ids, d.MessageID)
	}
	// Keep the first well-formed ID that is more specific than GeneralError, or else GeneralError.
	for _, id := range append(ids, doc.Error.Code) {
		if messageID.MatchString(id) && !e.hasSpecificID() {
			e.messageID = id
		}
	}
	isServerError := e.code >= 500 && e.code != http.StatusNotImplemented
	isTimeoutOrConflict := e.code == http.StatusRequestTimeout || e.code == http.StatusConflict
	if e.Is(errBusy) || isServerError || isTimeoutOrConflict {
		seconds, _ := strconv.ParseUint(resp.Header.Get("Retry-After"), 10, 16)
		return &temporaryError{e, min(time.Duration(seconds)*time.Second, maxRetryAfter)}
	}
	return e
}

// statusOf returns the statusError in err, or nil.
func statusOf(err error) (s *statusError) {
	errors.As(err, &s)
	return s
}

func hasStatus(err error, codes ...int) bool {
	s := statusOf(err)
	return s != nil && slices.Contains(codes, s.code)
}

// mentions reports whether the message ID contains one of the words, in any case.
func (e *statusError) mentions(words ...string) bool {
	id := strings.ToLower(e.messageID)
	return slices.ContainsFunc(words, func(word string) bool { return strings.Contains(id, strings.ToLower(word)) })
}

// hasSpecificID reports whether the message ID says more than that there was an error.
func (e *statusError) hasSpecificID() bool { return e.messageID != "" && !e.mentions("GeneralError") }

// status returns text such as HTTP 400 "Base.1.8.PropertyUnknown".
func (e *statusError) status() string {
	if e.messageID == "" {
		return fmt.Sprintf("HTTP %d", e.code)
	}
	return fmt.Sprintf("HTTP %d %q", e.code, e.messageID)
}

// Error gives advice only where the status or the message ID names the cause.
func (e *statusError) Error() string {
	switch status := e.status(); {
	case e.mentions("PasswordChangeRequired"):
		return fmt.Sprintf("the BMC requires a new password first (%s); change it there, and confirm the BMC again", status)
	case e.mentions("License"):
		return fmt.Sprintf("the BMC lacks a license for this (%s); install one, or use IPMI", status)
	case e.mentions("Lockdown"):
		return fmt.Sprintf("the BMC is in lockdown mode (%s); turn that off", status)
	case e.Is(errBusy):
		return fmt.Sprintf("%v (%s); try again, and reset it if this persists", errBusy, status)
	case e.Is(ErrCredentials):
		return fmt.Sprintf("%v (%s); check them, and confirm the BMC again", ErrCredentials, status)
	case e.mentions("Privilege") || e.code == http.StatusForbidden && !e.hasSpecificID():
		return fmt.Sprintf("the BMC's account lacks a privilege (%s); give it the Operator role", status)
	default:
		return fmt.Sprintf("the BMC answered %s; see its event log", status)
	}
}

func (e *statusError) Is(target error) bool {
	isBusy := e.code == http.StatusTooManyRequests || e.code == http.StatusServiceUnavailable ||
		e.mentions("SessionLimitExceeded", "MaximumSessions", "CreateLimitReached", "TemporarilyUnavailable")
	switch target {
	case errBusy:
		return isBusy
	case ErrCredentials:
		return !isBusy && e.refusesPassword()
	}
	return false
}

// refusesPassword reports whether the status means a wrong user name or password. Some BMCs answer such a
// login with 400 or 403 instead of 401. Those must count as refusals too, or retries would lock the account.
func (e *statusError) refusesPassword() bool {
	switch e.code {
	case http.StatusUnauthorized:
		return true
	case http.StatusBadRequest, http.StatusForbidden:
		return e.isLogin && !e.mentions("PasswordChangeRequired", "License", "Privilege")
	}
	return false
}

// concernsETag reports whether the BMC may have refused a change because its If-Match header was
// missing or outdated.
func (e *statusError) concernsETag() bool {
	return e.code == http.StatusPreconditionFailed || e.code == http.StatusPreconditionRequired ||
		e.mentions("Precondition", "ETag", "HeaderInvalid", "HeaderMissing")
}

// mayDependOnState reports whether the BMC may accept a refused change later, for example once the machine
// has finished its self-test. Vendors have their own message IDs for that, so for an unknown message ID the
// status code decides.
func (e *statusError) mayDependOnState() bool {
	switch {
	case e.mentions("State", "NotReady", "Busy", "InUse", "Conflict", "InStandby", "POST"):
		return e.code != http.StatusUnauthorized
	case e.mentions("Property", "Parameter", "NotSupported", "Malformed", "License", "Lockdown", "Privilege", "Password"):
		return false
	}
	return e.concernsETag() || slices.Contains([]int{
		http.StatusBadRequest, http.StatusNotFound, http.StatusUnprocessableEntity, http.StatusLocked,
	}, e.code)
}

// isRefusal reports whether err is an HTTP status with which a BMC refuses a change that it may accept in
// another form, such as with another reset type.
func isRefusal(err error) bool {
	s := statusOf(err)
	if s == nil {
		return false
	}
	switch s.code {
	case http.StatusForbidden:
		return s.mentions("Property")
	case http.StatusBadRequest, http.StatusMethodNotAllowed, http.StatusUnprocessableEntity,
		http.StatusInternalServerError, http.StatusNotImplemented:
		return true
	}
	return false
}
