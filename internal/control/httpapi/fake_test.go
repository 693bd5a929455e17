package httpapi_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"reflect"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/httpapi"
)

// bearers maps the fake service's tokens to callers.
var bearers = map[string]api.Caller{
	"admin":  {Operator: "ada", Role: api.Admin},
	"viewer": {Operator: "vic", Role: api.Viewer},
}

func init() {
	// These tokens stand in for node certificates.
	bearers["node"] = api.Caller{NodeID: "n", KeyID: "kn", Scope: api.ScopeAgent}
	bearers["expired node"] = api.Caller{NodeID: "n", KeyID: "kn", Scope: api.ScopeAgent, Expired: true}
	for _, s := range api.Scopes {
		bearers["key-"+string(s)] = api.Caller{KeyID: "k" + string(s), Scope: s}
	}
}

// fake is a Service that records its calls and returns values with every field set.
type fake struct {
	mu    sync.Mutex
	calls []string
	fail  error
	ready error
}

func (f *fake) Authenticate(_ context.Context, p httpapi.Credentials, _ string) (api.Caller, error) {
	if c, ok := bearers[p.Bearer]; ok && p.Certificate == nil {
		return c, nil
	}
	if p.Bearer == "guesses" {
		p := api.Problemf(api.CodeTooMany, "too many failures from this address")
		p.RetryAfter = 7
		return api.Caller{}, p
	}
	return api.Caller{}, api.Problemf(api.CodeUnauthenticated, "this key is not known, has expired or was revoked")
}

func (f *fake) As(api.Caller) httpapi.Session { return session{f: f} }
func (f *fake) Ready(context.Context) error   { return f.ready }
func (f *fake) takeCalls() (calls []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	calls, f.calls = f.calls, nil
	return calls
}

func (f *fake) recordCall(method string, args ...any) error {
	b, err := json.Marshal(args)
	if err != nil {
		panic(err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls = append(f.calls, method+string(b))
	if f.fail != nil {
		return f.fail
	}
	if strings.Contains(strings.ReplaceAll(string(b), `"absent":`, ""), "absent") { // in a value, not the field of a resource
		return api.Problemf(api.CodeNotFound, "%s: there is no such thing", method)
	}
	return nil
}

func fakeResult[T any](f *fake, method string, args ...any) (T, error) {
	var v T
	if err := f.recordCall(method, args...); err != nil {
		return v, err
	}
	n := len(method)
	fillValue(reflect.ValueOf(&v).Elem(), &n, 0)
	return v, nil
}

var blobText = strings.Repeat("a platform image's kernel. ", 1000)

// fillValue sets every field of v to a distinct value.
func fillValue(v reflect.Value, n *int, depth int) {
	*n++
	switch v.Interface().(type) {
	case time.Time:
		v.Set(reflect.ValueOf(time.Unix(1_700_000_000+int64(*n), 0).UTC()))
		return
	case json.RawMessage:
		v.Set(reflect.ValueOf(json.RawMessage(fmt.Sprintf(`{"n":%d}`, *n))))
		return
	}
	switch v.Kind() {
	case reflect.String:
		v.SetString(fmt.Sprintf("text-%d", *n))
	case reflect.Int, reflect.Int64:
		v.SetInt(int64(*n))
	case reflect.Uint8:
		v.SetUint(uint64(*n % 256))
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Pointer:
		if depth < 8 {
			v.Set(reflect.New(v.Type().Elem()))
			fillValue(v.Elem(), n, depth+1)
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 2, 2))
		fillValue(v.Index(0), n, depth+1)
		fillValue(v.Index(1), n, depth+1)
	case reflect.Map:
		k, e := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		fillValue(k, n, depth+1)
		fillValue(e, n, depth+1)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(k, e)
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Type().Field(i).Tag.Get("json") == "-" {
				continue
			}
			fillValue(v.Field(i), n, depth+1)
		}
	}
}

// filled returns a T with every field set.
func filled[T any]() T {
	var v T
	n := 0
	fillValue(reflect.ValueOf(&v).Elem(), &n, 0)
	return v
}

// session is the fake's httpapi.Session. It embeds the interface, so that a new method needs
// no stub until a test calls it.
type session struct {
	httpapi.Session
	f *fake
}

type (
	ctx = context.Context
	reg = api.Registration
	rec = api.BootRecord
	img = api.Image
)

func (s session) Registrations(_ ctx, f api.RegistrationFilter) (api.Page[api.Registration], error) {
	return fakeResult[api.Page[api.Registration]](s.f, "Registrations", f)
}
func (s session) Registration(_ ctx, u string) (reg, error) {
	return fakeResult[reg](s.f, "Registration", u)
}
func (s session) ApproveMachine(_ ctx, uuid, c string) (reg, error) {
	return fakeResult[reg](s.f, "ApproveMachine", uuid, c)
}
func (s session) ApproveCode(_ ctx, c string) (reg, error) {
	return fakeResult[reg](s.f, "ApproveCode", c)
}
func (s session) IssueTicket(_ ctx, u string, r api.TicketRequest) (api.Ticket, error) {
	return fakeResult[api.Ticket](s.f, "IssueTicket", u, r)
}
func (s session) PlanSetup(_ ctx, u string, r api.SetupRequest) (api.SetupPlan, error) {
	return fakeResult[api.SetupPlan](s.f, "PlanSetup", u, r)
}
func (s session) ApproveSetup(_ ctx, u string, a api.SetupApproval) (api.SetupGrant, error) {
	return fakeResult[api.SetupGrant](s.f, "ApproveSetup", u, a)
}
func (s session) TransitionRegistration(_ ctx, u string, e api.Event) (reg, error) {
	return fakeResult[reg](s.f, "TransitionRegistration", u, e)
}
func (s session) DeleteRegistration(_ ctx, u string) error {
	return s.f.recordCall("DeleteRegistration", u)
}
func (s session) BootRecords(_ ctx, f api.BootFilter) (api.Page[api.BootRecord], error) {
	return fakeResult[api.Page[api.BootRecord]](s.f, "BootRecords", f)
}
func (s session) BootRecord(_ ctx, m string) (rec, error) {
	return fakeResult[rec](s.f, "BootRecord", m)
}
func (s session) ExplainBoot(_ ctx, m string) (api.BootExplanation, error) {
	return fakeResult[api.BootExplanation](s.f, "ExplainBoot", m)
}
func (s session) ReportTraces(_ ctx, b string, x []api.BootTrace) error {
	return s.f.recordCall("ReportTraces", b, x)
}
func (s session) SetBootRecord(_ ctx, m string, c api.BootChange) (rec, error) {
	return fakeResult[rec](s.f, "SetBootRecord", m, c)
}
func (s session) TransitionBootRecord(_ ctx, m string, e api.Event) (rec, error) {
	return fakeResult[rec](s.f, "TransitionBootRecord", m, e)
}
func (s session) BootPolicy(ctx) (api.BootPolicy, error) {
	return fakeResult[api.BootPolicy](s.f, "BootPolicy")
}
func (s session) SetBootPolicy(_ ctx, p api.BootPolicy) (api.BootPolicy, error) {
	return fakeResult[api.BootPolicy](s.f, "SetBootPolicy", p)
}
func (s session) Nodes(_ ctx, f api.NodeFilter) (api.Page[api.Node], error) {
	return fakeResult[api.Page[api.Node]](s.f, "Nodes", f)
}
func (s session) Images(_ ctx, f api.ImageFilter) (api.Page[api.Image], error) {
	return fakeResult[api.Page[api.Image]](s.f, "Images", f)
}
func (s session) Image(_ ctx, r string) (img, error) { return fakeResult[img](s.f, "Image", r) }
func (s session) HasBlob(_ ctx, d string) (bool, error) {
	if err := s.f.recordCall("HasBlob", d); err != nil {
		if api.IsCode(err, api.CodeNotFound) {
			return false, nil
		}
		return false, err
	}
	return true, nil
}
func (s session) PutBlob(_ ctx, d string, size int64, r io.Reader) error {
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	return s.f.recordCall("PutBlob", d, size, string(b))
}
func (s session) AddImage(_ ctx, i img) (img, error) { return fakeResult[img](s.f, "AddImage", i) }
func (s session) RemoveImage(_ ctx, n string) error  { return s.f.recordCall("RemoveImage", n) }
func (s session) Keys(_ ctx, f api.KeyFilter) (api.Page[api.APIKey], error) {
	return fakeResult[api.Page[api.APIKey]](s.f, "Keys", f)
}
func (s session) CreateKey(_ ctx, n api.CreateKeyRequest) (api.CreatedKey, error) {
	return fakeResult[api.CreatedKey](s.f, "CreateKey", n)
}
func (s session) RevokeKey(_ ctx, id string) error { return s.f.recordCall("RevokeKey", id) }
func (s session) Audit(c ctx, f api.AuditFilter) (api.Page[api.AuditEntry], error) {
	if f.Subject == "never" { // block until the context ends
		<-c.Done()
		return api.Page[api.AuditEntry]{}, c.Err()
	}
	return fakeResult[api.Page[api.AuditEntry]](s.f, "Audit", f)
}
func (s session) AuditCheckpoint(ctx) (api.AuditCheckpoint, error) {
	return fakeResult[api.AuditCheckpoint](s.f, "AuditCheckpoint")
}

func (s session) VerifyAudit(ctx) (api.AuditVerdict, error) {
	return fakeResult[api.AuditVerdict](s.f, "VerifyAudit")
}
func (s session) Booters(ctx) ([]api.BooterStatus, error) {
	return fakeResult[[]api.BooterStatus](s.f, "Booters")
}
func (s session) Replicas(ctx) ([]api.Replica, error) {
	return fakeResult[[]api.Replica](s.f, "Replicas")
}
func (s session) RemoveBooter(_ ctx, n string) error { return s.f.recordCall("RemoveBooter", n) }
func (s session) Version(ctx) (api.Version, error)   { return fakeResult[api.Version](s.f, "Version") }
func (s session) Feed(_ ctx, b string, after int64, wait time.Duration) (api.BooterFeed, error) {
	return fakeResult[api.BooterFeed](s.f, "Feed", b, after, wait)
}
func (s session) ReportSightings(_ ctx, b string, x []api.Sighting) ([]rec, error) {
	return fakeResult[[]rec](s.f, "ReportSightings", b, x)
}
func (s session) ReportBooter(_ ctx, x api.BooterStatus) error {
	return s.f.recordCall("ReportBooter", x)
}
func (s session) ImageByDigest(_ ctx, d string) (img, error) {
	return fakeResult[img](s.f, "ImageByDigest", d)
}
func (s session) Blob(_ ctx, d string) (io.ReadCloser, error) {
	if err := s.f.recordCall("Blob", d); err != nil {
		return nil, err
	}
	return seekable{bytes.NewReader([]byte(blobText))}, nil
}
func (s session) Announce(_ ctx, a api.Announcement) (api.Announced, error) {
	return fakeResult[api.Announced](s.f, "Announce", a)
}
func (s session) Survey(_ ctx, u string, x api.Survey) error { return s.f.recordCall("Survey", u, x) }
func (s session) SessionChanged(_ ctx, u string, x api.SessionChange) error {
	return s.f.recordCall("SessionChanged", u, x)
}
func (s session) TakeBundle(_ ctx, u string, r api.TakeRequest) (api.TakenBundle, error) {
	return fakeResult[api.TakenBundle](s.f, "TakeBundle", u, r)
}
func (s session) SetupComplete(_ ctx, u string, o api.SetupOutcome) error {
	return s.f.recordCall("SetupComplete", u, o)
}
func (s session) SetupFailed(_ ctx, u string, o api.SetupOutcome) error {
	return s.f.recordCall("SetupFailed", u, o)
}
func (s session) Register(_ ctx, r api.RegisterRequest) (api.RegisterReply, error) {
	return fakeResult[api.RegisterReply](s.f, "Register", r)
}
func (s session) RegisterStatus(_ ctx, t string, wait time.Duration) (api.RegisterStatus, error) {
	return fakeResult[api.RegisterStatus](s.f, "RegisterStatus", t, wait)
}
func (s session) Refresh(_ ctx, r api.RefreshRequest) (reg, error) {
	return fakeResult[reg](s.f, "Refresh", r)
}
func (s session) Heartbeat(_ ctx, h api.Heartbeat) (api.HeartbeatReply, error) {
	return fakeResult[api.HeartbeatReply](s.f, "Heartbeat", h)
}
func (s session) Login(_ ctx, l api.Login) (api.Token, error) {
	return fakeResult[api.Token](s.f, "Login", l)
}
func (s session) Operators(ctx) ([]api.Operator, error) {
	return fakeResult[[]api.Operator](s.f, "Operators")
}
func (s session) CreateOperator(_ ctx, n api.CreateOperatorRequest) (api.Operator, error) {
	return fakeResult[api.Operator](s.f, "CreateOperator", n)
}

func (s session) Window(_ ctx, k api.WindowKind) (api.Window, error) {
	return fakeResult[api.Window](s.f, "Window", k)
}
func (s session) OpenWindow(_ ctx, k api.WindowKind, n api.OpenWindowRequest) (api.Window, error) {
	return fakeResult[api.Window](s.f, "OpenWindow", k, n)
}
func (s session) CloseWindow(_ ctx, k api.WindowKind) error { return s.f.recordCall("CloseWindow", k) }
func (s session) EnrollmentTokens(_ ctx, f api.EnrollmentTokenFilter) (api.Page[api.EnrollmentToken], error) {
	return fakeResult[api.Page[api.EnrollmentToken]](s.f, "EnrollmentTokens", f)
}
func (s session) IssueEnrollmentToken(_ ctx, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, error) {
	return fakeResult[api.IssuedEnrollmentToken](s.f, "IssueEnrollmentToken", n)
}
func (s session) RevokeEnrollmentToken(_ ctx, id string) error {
	return s.f.recordCall("RevokeEnrollmentToken", id)
}
func (s session) Enroll(_ ctx, r api.EnrollRequest) (api.EnrollReply, error) {
	return fakeResult[api.EnrollReply](s.f, "Enroll", r)
}

type seekable struct{ *bytes.Reader }

func (seekable) Close() error { return nil }

func (f *fake) WatchTrust(ctx, httpapi.Credentials, string, func(api.Caller) error, func(error)) func() {
	return func() {}
}
func (s session) Node(_ ctx, id string) (api.NodeDetail, error) {
	return fakeResult[api.NodeDetail](s.f, "Node", id)
}
func (s session) TransitionNode(_ ctx, id string, e api.Event) (api.Node, error) {
	return fakeResult[api.Node](s.f, "TransitionNode", id, e)
}
func (s session) ExpungeNode(_ ctx, id string, x api.ExpungeRequest) (api.NodeDetail, error) {
	return fakeResult[api.NodeDetail](s.f, "ExpungeNode", id, x)
}
func (s session) FenceNode(_ ctx, id string, r api.FenceRequest) (api.NodeDetail, error) {
	return fakeResult[api.NodeDetail](s.f, "FenceNode", id, r)
}
func (s session) ConfirmStopped(_ ctx, c api.StopConfirmation) (api.StopReceipt, error) {
	return fakeResult[api.StopReceipt](s.f, "ConfirmStopped", c)
}
func (s session) AcknowledgeForeign(_ ctx, id string) (api.NodeDetail, error) {
	return fakeResult[api.NodeDetail](s.f, "AcknowledgeForeign", id)
}
func (s session) TransitionDisk(_ ctx, id string, e api.Event) (api.NodeDisk, error) {
	return fakeResult[api.NodeDisk](s.f, "TransitionDisk", id, e)
}
func (s session) ExpungeDisk(_ ctx, id string, x api.ExpungeRequest) (api.NodeDisk, error) {
	return fakeResult[api.NodeDisk](s.f, "ExpungeDisk", id, x)
}
func (s session) PlanErasure(_ ctx, id, disk string) (api.ErasurePlan, error) {
	return fakeResult[api.ErasurePlan](s.f, "PlanErasure", id, disk)
}
func (s session) EraseDisk(_ ctx, id string, r api.EraseDiskRequest) (api.Erasure, error) {
	return fakeResult[api.Erasure](s.f, "EraseDisk", id, r)
}
func (s session) Erasures(_ ctx, f api.ErasureFilter) (api.Page[api.Erasure], error) {
	return fakeResult[api.Page[api.Erasure]](s.f, "Erasures", f)
}
func (s session) Erasure(_ ctx, id string) (api.Erasure, error) {
	return fakeResult[api.Erasure](s.f, "Erasure", id)
}
func (s session) CancelErasure(_ ctx, id string, r api.CancelErasureRequest) (api.Erasure, error) {
	return fakeResult[api.Erasure](s.f, "CancelErasure", id, r)
}
func (s session) ErasureCertificate(_ ctx, id string) (api.ErasureCertificate, error) {
	return fakeResult[api.ErasureCertificate](s.f, "ErasureCertificate", id)
}
func (s session) PlanMachineErasure(_ ctx, id string) (api.MachineErasurePlan, error) {
	return fakeResult[api.MachineErasurePlan](s.f, "PlanMachineErasure", id)
}
func (s session) EraseMachine(_ ctx, id string, r api.EraseMachineRequest) (api.NodeDetail, error) {
	return fakeResult[api.NodeDetail](s.f, "EraseMachine", id, r)
}
func (s session) RegisterErasureKey(_ ctx, m string, r api.ErasureKeyRequest) (api.ErasureContact, error) {
	return fakeResult[api.ErasureContact](s.f, "RegisterErasureKey", m, r)
}
func (s session) ReportMachineErasure(_ ctx, r api.MachineErasureReport) (api.MachineErasureReceipt, error) {
	return fakeResult[api.MachineErasureReceipt](s.f, "ReportMachineErasure", r)
}
func (s session) LinkErasure(_ ctx, r api.ErasureReport) (api.ErasureReceipt, error) {
	return fakeResult[api.ErasureReceipt](s.f, "LinkErasure", r)
}
func (s session) ReplaceDisk(_ ctx, id string, r api.ReplaceDiskRequest) (api.NodeDisk, error) {
	return fakeResult[api.NodeDisk](s.f, "ReplaceDisk", id, r)
}
func (s session) SetRootPassword(_ ctx, u string, p api.RootPassword) (api.RootPasswordSet, error) {
	return fakeResult[api.RootPasswordSet](s.f, "SetRootPassword", u, p)
}
func (s session) ClearRootPassword(_ ctx, u string) error {
	return s.f.recordCall("ClearRootPassword", u)
}
func (s session) TakeRootPassword(_ ctx, m string, q api.BootSecretRequest) (api.BootSecret, error) {
	return fakeResult[api.BootSecret](s.f, "TakeRootPassword", m, q)
}
func (s session) LoginMethods(ctx) (api.LoginMethods, error) {
	return fakeResult[api.LoginMethods](s.f, "LoginMethods")
}
func (s session) StartSSOLogin(_ ctx, r api.StartSSORequest) (api.SSOLogin, error) {
	return fakeResult[api.SSOLogin](s.f, "StartSSOLogin", r)
}
func (s session) FinishSSOLogin(_ ctx, r api.FinishSSORequest) (api.SSOResult, error) {
	return fakeResult[api.SSOResult](s.f, "FinishSSOLogin", r)
}
func (s session) RotateKey(_ ctx, id string, r api.KeyRotation) (api.CreatedKey, error) {
	return fakeResult[api.CreatedKey](s.f, "RotateKey", id, r)
}
func (s session) ChangeOperator(_ ctx, n string, c api.OperatorChange) (api.Operator, error) {
	return fakeResult[api.Operator](s.f, "ChangeOperator", n, c)
}
func (s session) RemoveOperator(_ ctx, n string) error { return s.f.recordCall("RemoveOperator", n) }
func (s session) CurrentOperator(ctx) (api.Operator, error) {
	return fakeResult[api.Operator](s.f, "CurrentOperator")
}
func (s session) Logout(ctx) error { return s.f.recordCall("Logout") }
func (s session) ChangePassword(_ ctx, c api.PasswordChange) error {
	return s.f.recordCall("ChangePassword", c)
}
func (s session) Declare(_ ctx, id string, d resource.Declaration) (api.NodeDeclaration, error) {
	return fakeResult[api.NodeDeclaration](s.f, "Declare", id, d)
}
func (s session) Declaration(_ ctx, id string) (api.NodeDeclaration, error) {
	return fakeResult[api.NodeDeclaration](s.f, "Declaration", id)
}
func (s session) ResolveConflict(_ ctx, id string, r api.ConflictResolution) (api.NodeDeclaration, error) {
	return fakeResult[api.NodeDeclaration](s.f, "ResolveConflict", id, r)
}
func (s session) NodeBriefing(_ ctx, id string) (resource.Briefing, error) {
	return fakeResult[resource.Briefing](s.f, "NodeBriefing", id)
}
func (s session) SendCommand(_ ctx, id string, v api.CommandKind) (api.NodeCommand, error) {
	return fakeResult[api.NodeCommand](s.f, "SendCommand", id, v)
}
func (s session) LinkKey(ctx) (api.LinkKey, error) {
	return fakeResult[api.LinkKey](s.f, "LinkKey")
}
func (s session) AddProvider(_ ctx, n api.AddProviderRequest) (api.Provider, error) {
	return fakeResult[api.Provider](s.f, "AddProvider", n)
}
func (s session) Providers(ctx) ([]api.Provider, error) {
	return fakeResult[[]api.Provider](s.f, "Providers")
}
func (s session) SetProviderRoles(_ ctx, name string, r api.ProviderRoles) (api.Provider, error) {
	return fakeResult[api.Provider](s.f, "SetProviderRoles", name, r)
}
func (s session) RemoveProvider(_ ctx, name string) error {
	return s.f.recordCall("RemoveProvider", name)
}

func (s session) SetSecret(_ ctx, name string, v api.SecretValue) (api.Secret, error) {
	return fakeResult[api.Secret](s.f, "SetSecret", name, v)
}

func (s session) Secrets(_ ctx, f api.SecretFilter) (api.Page[api.Secret], error) {
	return fakeResult[api.Page[api.Secret]](s.f, "Secrets", f)
}

func (s session) RemoveSecret(_ ctx, name string) error {
	return s.f.recordCall("RemoveSecret", name)
}
func (s session) GrantNode(_ ctx, id string, n api.CreateGrantRequest) (api.Grant, error) {
	return fakeResult[api.Grant](s.f, "GrantNode", id, n)
}
func (s session) Claims(_ ctx, f api.ClaimFilter) (api.Page[api.Claim], error) {
	return fakeResult[api.Page[api.Claim]](s.f, "Claims", f)
}
func (s session) Claim(_ ctx, id string, w api.ClaimWait) (api.Claim, error) {
	return fakeResult[api.Claim](s.f, "Claim", id, w)
}
func (s session) AddClaim(_ ctx, n api.CreateClaimRequest) (api.Claim, error) {
	return fakeResult[api.Claim](s.f, "AddClaim", n)
}
func (s session) RenewClaim(_ ctx, id string, r api.ClaimRenewal) (api.Claim, error) {
	return fakeResult[api.Claim](s.f, "RenewClaim", id, r)
}
func (s session) ReleaseClaim(_ ctx, id string) (api.Claim, error) {
	return fakeResult[api.Claim](s.f, "ReleaseClaim", id)
}
func (s session) BreakClaim(_ ctx, id string, b api.ClaimBreak) (api.Claim, error) {
	return fakeResult[api.Claim](s.f, "BreakClaim", id, b)
}
func (s session) NodeGrants(_ ctx, id string) ([]api.Grant, error) {
	return fakeResult[[]api.Grant](s.f, "NodeGrants", id)
}
func (s session) RevokeGrant(_ ctx, id, provider string, _ ...string) (api.Grant, error) {
	return fakeResult[api.Grant](s.f, "RevokeGrant", id, provider)
}
func (s session) NodeReport(_ ctx, id string) (api.NodeReport, error) {
	return fakeResult[api.NodeReport](s.f, "NodeReport", id)
}
func (s session) NodeOwned(_ ctx, id string) (api.NodeOwned, error) {
	return fakeResult[api.NodeOwned](s.f, "NodeOwned", id)
}
func (s session) NodeProfile(_ ctx, id string) (api.NodeProfile, error) {
	return fakeResult[api.NodeProfile](s.f, "NodeProfile", id)
}
func (s session) NodeHealth(_ ctx, id string) (api.NodeHealth, error) {
	return fakeResult[api.NodeHealth](s.f, "NodeHealth", id)
}
func (s session) LinkCertificate(_ ctx, r api.CertificateRequest) (api.Certificate, error) {
	return fakeResult[api.Certificate](s.f, "LinkCertificate", r)
}
func (s session) LinkNext(_ ctx, p api.LinkPoll) (api.LinkResponse, error) {
	return fakeResult[api.LinkResponse](s.f, "LinkNext", p)
}
func (s session) LinkReport(_ ctx, r resource.Report) error { return s.f.recordCall("LinkReport", r) }
func (s session) LinkProfile(_ ctx, p api.Profile) error    { return s.f.recordCall("LinkProfile", p) }
func (s session) SetLinkOwned(_ ctx, o []resource.Owned) error {
	return s.f.recordCall("SetLinkOwned", o)
}
func (s session) SetLinkOwnedJSON(c ctx, list string, count int) error {
	var o []resource.Owned
	if err := json.Unmarshal([]byte(list), &o); err != nil || len(o) != count {
		return fmt.Errorf("%d entries, announced as %d: %v", len(o), count, err)
	}
	return s.SetLinkOwned(c, o)
}
func (s session) SetLinkHealth(_ ctx, all []api.PlacementHealth) error {
	return s.f.recordCall("SetLinkHealth", all)
}
func (s session) LinkOwned(ctx) ([]resource.Owned, error) {
	return fakeResult[[]resource.Owned](s.f, "LinkOwned")
}
func (s session) LinkOwnedJSON(c ctx) (json.RawMessage, error) {
	owned, err := s.LinkOwned(c)
	list, _ := json.Marshal(owned)
	return list, err
}
func (s session) LabelNode(_ ctx, id string, c api.LabelChange) (api.Node, error) {
	return fakeResult[api.Node](s.f, "LabelNode", id, c)
}
func (s session) LabelDisk(_ ctx, id string, c api.LabelChange) (api.NodeDisk, error) {
	return fakeResult[api.NodeDisk](s.f, "LabelDisk", id, c)
}
func (s session) SetReservoir(_ ctx, id string, r module.Capacity) (api.Node, error) {
	return fakeResult[api.Node](s.f, "SetReservoir", id, r)
}
func (s session) RenameNode(_ ctx, id string, r api.RenameRequest) (api.Node, error) {
	return fakeResult[api.Node](s.f, "RenameNode", id, r)
}

func (s session) NoteNode(_ ctx, id string, n api.Note) (api.Node, error) {
	return fakeResult[api.Node](s.f, "NoteNode", id, n)
}
func (s session) NoteMachine(_ ctx, id string, n api.Note) (api.Machine, error) {
	return fakeResult[api.Machine](s.f, "NoteMachine", id, n)
}
func (s session) Disks(_ ctx, f api.DiskFilter) (api.Page[api.NodeDisk], error) {
	return fakeResult[api.Page[api.NodeDisk]](s.f, "Disks", f)
}
func (s session) LinkHardware(_ ctx, h api.Hardware) error { return s.f.recordCall("LinkHardware", h) }
func (s session) NodeInventory(_ ctx, id string, n int64) (api.Collection, error) {
	return fakeResult[api.Collection](s.f, "NodeInventory", id, n)
}
func (s session) NodeInventories(_ ctx, id string) ([]api.Collection, error) {
	return fakeResult[[]api.Collection](s.f, "NodeInventories", id)
}
func (s session) DiffInventory(_ ctx, id string, from, to int64) (api.HardwareDiff, error) {
	return fakeResult[api.HardwareDiff](s.f, "DiffInventory", id, from, to)
}
func (s session) UnadoptedMachines(_ ctx, f api.UnadoptedMachineFilter) (api.Page[api.UnadoptedMachine], error) {
	return fakeResult[api.Page[api.UnadoptedMachine]](s.f, "UnadoptedMachines", f)
}
func (s session) UnadoptedDisks(_ ctx, f api.UnadoptedDiskFilter) (api.Page[api.UnadoptedDisk], error) {
	return fakeResult[api.Page[api.UnadoptedDisk]](s.f, "UnadoptedDisks", f)
}
func (s session) AdoptDisk(_ ctx, id string, a api.AdoptDiskRequest) (api.AdoptedDisk, error) {
	return fakeResult[api.AdoptedDisk](s.f, "AdoptDisk", id, a)
}
func (s session) FirmwareMinimums(ctx) ([]api.FirmwareMinimum, error) {
	return fakeResult[[]api.FirmwareMinimum](s.f, "FirmwareMinimums")
}
func (s session) SetFirmwareMinimum(_ ctx, m api.FirmwareMinimum) (api.FirmwareMinimum, error) {
	return fakeResult[api.FirmwareMinimum](s.f, "SetFirmwareMinimum", m)
}
func (s session) RemoveFirmwareMinimum(_ ctx, vendor, part string) error {
	return s.f.recordCall("RemoveFirmwareMinimum", vendor, part)
}

func (s session) Admit(ctx, any) error { return nil }
