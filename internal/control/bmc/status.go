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

// A statusError is an HTTP error status. Of the body it keeps only the message ID, because the
// rest can quote the request.
type statusError struct {
	code        int
	messageID   string
	offersBasic bool
	isLogin     bool // the request was to open a session
}

// messageID matches Redfish message IDs such as Base.1.8.PropertyNotWritable.
var messageID = regexp.MustCompile(`^\w{1,32}(\.\d{1,4}){1,3}\.\w{1,64}$`)

// newStatusError returns a statusError, which is marked as temporary if it may pass for any request.
func newStatusError(resp *http.Response, body []byte) error {
	e := &statusError{code: resp.StatusCode}
	e.offersBasic = strings.Contains(strings.ToLower(strings.Join(resp.Header.Values("WWW-Authenticate"), " ")), "basic")
	var doc struct {
		Error struct {
			Code    string
			Details []struct{ MessageID string } `json:"@Message.ExtendedInfo"`
		}
	}
	json.Unmarshal(body, &doc) // the status is enough
	ids := []string{}
	for _, d := range doc.Error.Details {
		ids = append(ids, d.MessageID)
	}
	for _, id := range append(ids, doc.Error.Code) {
		if messageID.MatchString(id) && (e.messageID == "" || e.mentions("GeneralError")) {
			e.messageID = id
		}
	}
	if e.Is(errBusy) || e.code == http.StatusRequestTimeout || e.code == http.StatusConflict ||
		e.code >= 500 && e.code != http.StatusNotImplemented {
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
	case e.mentions("Privilege") || e.code == http.StatusForbidden && (e.messageID == "" || e.mentions("GeneralError")):
		return fmt.Sprintf("the BMC's account lacks a privilege (%s); give it the Operator role", status)
	default:
		return fmt.Sprintf("the BMC answered %s; see its event log", status)
	}
}

func (e *statusError) Is(target error) bool {
	isBusy := e.code == http.StatusTooManyRequests || e.code == http.StatusServiceUnavailable ||
		e.mentions("SessionLimitExceeded", "MaximumSessions", "CreateLimitReached", "TemporarilyUnavailable")
	// Some BMCs refuse a password with another status. If that were not counted, it would lock the account.
	isRefused := e.code == http.StatusUnauthorized ||
		e.isLogin && (e.code == http.StatusBadRequest || e.code == http.StatusForbidden) &&
			!e.mentions("PasswordChangeRequired", "License", "Privilege")
	return target == errBusy && isBusy || target == ErrCredentials && isRefused && !isBusy
}

func (e *statusError) concernsETag() bool {
	return e.code == http.StatusPreconditionFailed || e.code == http.StatusPreconditionRequired ||
		e.mentions("Precondition", "ETag", "HeaderInvalid", "HeaderMissing")
}

// mayDependOnState reports whether the refusal of a change may pass, such as once the machine has
// finished its self-test. Vendors have their own message IDs for that, so only the others are listed.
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

// isRefusal reports whether a BMC may accept a change in another form than the one that it refused.
func isRefusal(err error) bool {
	s := statusOf(err)
	return s != nil && (s.code == http.StatusForbidden && s.mentions("Property") || hasStatus(err,
		http.StatusBadRequest, http.StatusMethodNotAllowed, http.StatusUnprocessableEntity,
		http.StatusInternalServerError, http.StatusNotImplemented))
}
