package httpapi_test

import (
	"context"
	"encoding/pem"
	"errors"
	"flag"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/control/httpapi"
)

var update = flag.Bool("update", false, "rewrite golden files")

// serve starts an API on a fake service and returns a client for it.
func serve(t *testing.T, f *fake) (*httptest.Server, *client.Client, *httpapi.API) {
	t.Helper()
	a := httpapi.New(f, httpapi.Options{Version: "test"})
	srv := httptest.NewUnstartedServer(a)
	srv.EnableHTTP2 = true
	srv.StartTLS()
	t.Cleanup(srv.Close)
	t.Cleanup(a.Drain)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw})
	c, err := client.New(srv.URL, "", client.Trust{CA: ca})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return srv, c, a
}

// allServices is every interface that the client implements.
type everything interface {
	api.Fleet
	api.BooterService
	api.AgentService
	api.LinkService
	api.OperatorService
}

// A methodCall invokes one method with fully populated arguments, using a token that is
// allowed to.
type question struct {
	name, token string
	ask         func(ctx context.Context, e everything) (any, error)
}

func q0[T any](name, token string, f func(e everything, c context.Context) (T, error)) question {
	return question{name, token, func(c context.Context, e everything) (any, error) { return f(e, c) }}
}

func q1[A, T any](name, token string, f func(e everything, c context.Context, a A) (T, error)) question {
	return q0(name, token, func(e everything, c context.Context) (T, error) { return f(e, c, fullOf[A]()) })
}

func q2[A, B, T any](name, token string, f func(e everything, c context.Context, a A, b B) (T, error)) question {
	return q0(name, token, func(e everything, c context.Context) (T, error) { return f(e, c, fullOf[A](), fullOf[B]()) })
}

func none[A any](f func(e everything, c context.Context, a A) error) func(e everything, c context.Context, a A) (any, error) {
	return func(e everything, c context.Context, a A) (any, error) { return nil, f(e, c, a) }
}

func none2[A, B any](f func(e everything, c context.Context, a A, b B) error) func(e everything, c context.Context, a A, b B) (any, error) {
	return func(e everything, c context.Context, a A, b B) (any, error) { return nil, f(e, c, a, b) }
}

const someDigest = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"

var questions = []question{
	q0("Registrations", "viewer", func(e everything, c context.Context) ([]api.Registration, error) {
		return e.Registrations(c, api.RegistrationFilter{State: api.SettingUp, After: "u", Limit: 5})
	}),
	q0("Registrations bare", "viewer", func(e everything, c context.Context) ([]api.Registration, error) {
		return e.Registrations(c, api.RegistrationFilter{})
	}),
	q1("Registration", "viewer", everything.Registration),
	q0("Registration absent", "viewer", func(e everything, c context.Context) (api.Registration, error) {
		return e.Registration(c, "absent/../?x=%2f#ü")
	}),
	q1("ApproveCode", "admin", everything.ApproveCode),
	q2("PlanSetup", "viewer", everything.PlanSetup),
	q2("ApproveSetup", "admin", everything.ApproveSetup),
	q2("IssueTicket", "admin", everything.IssueTicket),
	q0("TransitionRegistration", "admin", func(e everything, c context.Context) (api.Registration, error) {
		return e.TransitionRegistration(c, "u", "cancel_setup")
	}),
	q1("DeleteRegistration", "admin", none(everything.DeleteRegistration)),
	q0("BootRecords", "viewer", func(e everything, c context.Context) ([]api.BootRecord, error) {
		return e.BootRecords(c, api.BootFilter{State: api.Enrolled, After: "m", Limit: 7})
	}),
	q0("BootRecord", "viewer", func(e everything, c context.Context) (api.BootRecord, error) {
		return e.BootRecord(c, "52:54:00:00:00:01")
	}),
	q1("ExplainBoot", "viewer", everything.ExplainBoot),
	q2("ReportTraces", "key-booter", none2(everything.ReportTraces)),
	q2("SetBootRecord", "admin", everything.SetBootRecord),
	q2("TransitionBootRecord", "admin", func(e everything, c context.Context, m string, _ struct{}) (api.BootRecord, error) {
		return e.TransitionBootRecord(c, m, "decommission")
	}),
	q0("BootPolicy", "viewer", everything.BootPolicy),
	q1("SetBootPolicy", "admin", everything.SetBootPolicy),
	q0("SetBootPolicy empty", "admin", func(e everything, c context.Context) (api.BootPolicy, error) {
		return e.SetBootPolicy(c, api.BootPolicy{})
	}),
	q0("Nodes", "viewer", everything.Nodes),
	q0("Images", "viewer", everything.Images),
	q1("Image", "viewer", everything.Image),
	q0("ImageByDigest", "key-booter", func(e everything, c context.Context) (api.Image, error) {
		return e.ImageByDigest(c, someDigest)
	}),
	q1("HasBlob", "admin", everything.HasBlob),
	q0("HasBlob absent", "admin", func(e everything, c context.Context) (bool, error) { return e.HasBlob(c, "absent") }),
	q0("PutBlob", "admin", func(e everything, c context.Context) (any, error) {
		return nil, e.PutBlob(c, someDigest, int64(len(blobText)), strings.NewReader(blobText))
	}),
	q0("Blob", "key-booter", func(e everything, c context.Context) (string, error) {
		r, err := e.Blob(c, someDigest)
		if err != nil {
			return "", err
		}
		b, err := io.ReadAll(r)
		return string(b), errors.Join(err, r.Close())
	}),
	q1("AddImage", "admin", everything.AddImage),
	q1("RemoveImage", "admin", none(everything.RemoveImage)),
	q0("Keys", "viewer", everything.Keys),
	q1("CreateKey", "admin", everything.CreateKey),
	q1("RevokeKey", "admin", none(everything.RevokeKey)),
	q0("Audit", "key-audit_only", func(e everything, c context.Context) ([]api.AuditEntry, error) {
		return e.Audit(c, api.AuditFilter{After: 3, Subject: "registration/u", Limit: 9, Wait: 2 * time.Second})
	}),
	q0("VerifyAudit", "key-audit_only", everything.VerifyAudit),
	q0("Booters", "viewer", everything.Booters),
	q1("RemoveBooter", "admin", none(everything.RemoveBooter)),
	q0("Machines", "viewer", func(e everything, c context.Context) ([]api.Machine, error) {
		return e.Machines(c, api.MachineFilter{State: api.MachineConflict, After: "a", Limit: 9})
	}),
	q1("Machine", "viewer", everything.Machine),
	q1("TransitionMachine", "admin", func(e everything, c context.Context, id string) (api.Machine, error) {
		return e.TransitionMachine(c, id, "move_nic")
	}),
	q0("SharedIdentities", "viewer", everything.SharedIdentities),
	q1("AddSharedIdentity", "admin", everything.AddSharedIdentity),
	q0("RemoveSharedIdentity", "admin", func(e everything, c context.Context) (any, error) {
		return nil, e.RemoveSharedIdentity(c, api.SharedMAC, "00:50:b6")
	}),
	q0("NetworkUsage", "viewer", everything.NetworkUsage),
	q0("DiscoveryQuotas", "viewer", everything.DiscoveryQuotas),
	q0("Version", "", everything.Version),
	q0("Feed", "key-booter", func(e everything, c context.Context) (api.BooterFeed, error) {
		return e.Feed(c, "b1", 42, time.Second)
	}),
	q2("ReportSightings", "key-booter", everything.ReportSightings),
	q0("ReportSightings none", "key-booter", func(e everything, c context.Context) ([]api.BootRecord, error) {
		return e.ReportSightings(c, "b1", nil)
	}),
	q1("ReportBooter", "key-booter", none(everything.ReportBooter)),
	q0("ReportBooter bare", "key-booter", func(e everything, c context.Context) (any, error) {
		return nil, e.ReportBooter(c, api.BooterStatus{Booter: "b1"})
	}),
	q1("Announce", "key-ur_enroll", everything.Announce),
	q2("Survey", "key-ur_enroll", none2(everything.Survey)),
	q2("SessionChanged", "key-ur_enroll", none2(everything.SessionChanged)),
	q2("TakeBundle", "key-booter", everything.TakeBundle),
	q2("SetupComplete", "key-booter", none2(everything.SetupComplete)),
	q2("SetupFailed", "key-booter", none2(everything.SetupFailed)),
	q1("Register", "", everything.Register),
	q0("RegisterStatus", "", func(e everything, c context.Context) (api.RegisterStatus, error) {
		return e.RegisterStatus(c, "0123456789abcdef0123456789abcdef", 3*time.Second)
	}),
	q0("Window", "viewer", func(e everything, c context.Context) (api.Window, error) {
		return e.Window(c, api.EnrollmentWindow)
	}),
	q0("Window auto-approve", "viewer", func(e everything, c context.Context) (api.Window, error) {
		return e.Window(c, api.AutoApproveWindow)
	}),
	q1("OpenWindow", "admin", func(e everything, c context.Context, n api.OpenWindowRequest) (api.Window, error) {
		return e.OpenWindow(c, api.AutoApproveWindow, n)
	}),
	q0("OpenWindow enrollment", "admin", func(e everything, c context.Context) (api.Window, error) {
		return e.OpenWindow(c, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 5})
	}),
	q0("CloseWindow", "admin", func(e everything, c context.Context) (any, error) {
		return nil, e.CloseWindow(c, api.AutoApproveWindow)
	}),
	q0("CloseWindow enrollment", "admin", func(e everything, c context.Context) (any, error) {
		return nil, e.CloseWindow(c, api.EnrollmentWindow)
	}),
	q0("EnrollmentTokens", "viewer", everything.EnrollmentTokens),
	q1("IssueEnrollmentToken", "admin", everything.IssueEnrollmentToken),
	q1("RevokeEnrollmentToken", "admin", none(everything.RevokeEnrollmentToken)),
	q1("Enroll", "", everything.Enroll),
	q1("Refresh", "key-agent", everything.Refresh),
	q1("Heartbeat", "key-agent", everything.Heartbeat),
	q1("Login", "", everything.Login),
	q0("Operators", "admin", everything.Operators),
	q1("CreateOperator", "admin", everything.CreateOperator),
	q1("Node", "viewer", everything.Node),
	q2("Declare", "key-full", everything.Declare),
	q1("Declaration", "viewer", everything.Declaration),
	q2("ResolveConflict", "key-full", everything.ResolveConflict),
	q1("NodeBriefing", "viewer", everything.NodeBriefing),
	q1("AddProvider", "admin", everything.AddProvider),
	q0("Providers", "viewer", everything.Providers),
	q1("RemoveProvider", "admin", none(everything.RemoveProvider)),
	q2("SetSecret", "key-full", everything.SetSecret),
	q0("Secrets", "viewer", everything.Secrets),
	q1("RemoveSecret", "key-full", none(everything.RemoveSecret)),
	q2("GrantNode", "key-full", everything.GrantNode),
	q1("Claims", "viewer", everything.Claims),
	q0("Claim", "viewer", func(e everything, c context.Context) (api.Claim, error) {
		return e.Claim(c, "c", api.ClaimWait{Unless: api.ClaimHeld, Wait: 7e9})
	}),
	q1("AddClaim", "key-full", everything.AddClaim),
	q2("RenewClaim", "key-full", everything.RenewClaim),
	q1("ReleaseClaim", "key-full", everything.ReleaseClaim),
	q2("BreakClaim", "admin", everything.BreakClaim),
	q1("NodeGrants", "viewer", everything.NodeGrants),
	q0("RevokeGrant", "key-full", func(e everything, c context.Context) (api.Grant, error) { return e.RevokeGrant(c, "n", "db") }),
	q1("NodeReport", "viewer", everything.NodeReport),
	q0("SendCommand", "key-full", func(e everything, c context.Context) (api.NodeCommand, error) {
		return e.SendCommand(c, "n", api.CommandRekey)
	}),
	q1("NodeOwned", "viewer", everything.NodeOwned),
	q1("NodeProfile", "viewer", everything.NodeProfile),
	q1("NodeHealth", "viewer", everything.NodeHealth),
	q1("LinkCertificate", "key-agent", everything.LinkCertificate),
	q1("LinkNext", "node", everything.LinkNext),
	q1("LinkReport", "node", none(everything.LinkReport)),
	q1("LinkProfile", "node", none(everything.LinkProfile)),
	q1("SetLinkOwned", "node", none(everything.SetLinkOwned)),
	q1("SetLinkHealth", "node", none(everything.SetLinkHealth)),
	q0("LinkOwned", "node", everything.LinkOwned),
	q0("LinkKey", "node", everything.LinkKey),
	q0("TransitionNode", "key-full", func(e everything, c context.Context) (api.Node, error) {
		return e.TransitionNode(c, "n", "graceful_remove")
	}),
	q2("ExpungeNode", "admin", everything.ExpungeNode),
	q1("AcknowledgeForeign", "admin", everything.AcknowledgeForeign),
	q0("TransitionDisk", "admin", func(e everything, c context.Context) (api.NodeDisk, error) {
		return e.TransitionDisk(c, "d", "remove_disk")
	}),
	q0("TransitionDisk keep", "admin", func(e everything, c context.Context) (api.NodeDisk, error) {
		return e.TransitionDisk(c, "d", "keep_disk")
	}),
	q2("ExpungeDisk", "admin", everything.ExpungeDisk),
	q2("ReplaceDisk", "admin", everything.ReplaceDisk),
	q0("Readmit", "admin", func(e everything, c context.Context) (api.Registration, error) {
		return e.TransitionRegistration(c, "u", "readmit")
	}),
	q2("SetRootPassword", "admin", everything.SetRootPassword),
	q1("ClearRootPassword", "admin", none(everything.ClearRootPassword)),
	q2("TakeRootPassword", "key-booter", everything.TakeRootPassword),
	q2("RotateKey", "admin", everything.RotateKey),
	q2("ChangeOperator", "admin", everything.ChangeOperator),
	q1("RemoveOperator", "admin", none(everything.RemoveOperator)),
	q0("AddModule", "key-full", func(e everything, c context.Context) (api.ModuleVersion, error) {
		m := fullOf[module.Module]()
		return e.AddModule(c, api.AddModuleRequest{Module: m, StoreOnly: true})
	}),
	q0("AddModule small", "admin", func(e everything, c context.Context) (api.ModuleVersion, error) {
		return e.AddModule(c, api.AddModuleRequest{Module: module.Module{Name: "m", Place: module.Rule{EachNode: true}, Resources: []resource.Resource{}}})
	}),
	q0("Modules", "viewer", everything.Modules),
	q1("Module", "viewer", everything.Module),
	q2("SetDesiredVersion", "admin", everything.SetDesiredVersion),
	q1("RemoveModule", "admin", none(everything.RemoveModule)),
	q0("Blueprints", "viewer", func(e everything, c context.Context) ([]api.BlueprintEntry, error) { return e.Blueprints(c, 7, 5) }),
	q0("Blueprints bare", "viewer", func(e everything, c context.Context) ([]api.BlueprintEntry, error) { return e.Blueprints(c, 0, 0) }),
	q1("Blueprint", "viewer", everything.Blueprint),
	q2("BlueprintDiff", "viewer", everything.BlueprintDiff),
	q0("BlueprintDiff bare", "viewer", func(e everything, c context.Context) (api.BlueprintDiff, error) {
		return e.BlueprintDiff(c, "", "target")
	}),
	q0("Target", "viewer", everything.Target),
	q1("SetTarget", "admin", everything.SetTarget),
	q1("SetPlanning", "admin", everything.SetPlanning),
	q1("PruneBlueprints", "admin", everything.PruneBlueprints),
	q0("Placements", "viewer", func(e everything, c context.Context) ([]api.PlacementRecord, error) {
		return e.Placements(c, api.PlacementFilter{Node: "n", Module: "m", State: api.PlacementAny, After: "a", Limit: 9})
	}),
	q1("Placement", "viewer", everything.Placement),
	q0("HookCalls", "viewer", func(e everything, c context.Context) ([]api.HookCall, error) {
		return e.HookCalls(c, api.HookFilter{State: api.HookGivenUp, After: "a", Limit: 9})
	}),
	q1("Moves", "viewer", everything.Moves),
	q1("RegistrationHistory", "viewer", everything.RegistrationHistory),
	q2("RemoveNode", "key-full", everything.RemoveNode),
	q2("ApproveMachine", "admin", everything.ApproveMachine),
	q1("HandOver", "admin", everything.HandOver),
	q1("LinkHardware", "node", none(everything.LinkHardware)),
	q0("NodeInventory", "viewer", func(e everything, c context.Context) (api.Collection, error) { return e.NodeInventory(c, "n", 4) }),
	q1("NodeInventories", "viewer", everything.NodeInventories),
	q0("DiffInventory", "viewer", func(e everything, c context.Context) (api.HardwareDiff, error) {
		return e.DiffInventory(c, "n", 3, 4)
	}),
	q0("UnadoptedMachines", "viewer", everything.UnadoptedMachines),
	q0("UnadoptedDisks", "viewer", everything.UnadoptedDisks),
	q2("AdoptDisk", "key-full", everything.AdoptDisk),
	q0("FirmwareMinimums", "viewer", everything.FirmwareMinimums),
	q1("SetFirmwareMinimum", "key-full", everything.SetFirmwareMinimum),
	q0("RemoveFirmwareMinimum", "key-full", func(e everything, c context.Context) (any, error) {
		return nil, e.RemoveFirmwareMinimum(c, "a vendor", "a/part")
	}),
	q0("ExpectedMachines", "viewer", everything.ExpectedMachines),
	q1("ImportMachines", "key-full", everything.ImportMachines),
	q1("RemoveExpected", "key-full", none(everything.RemoveExpected)),
	q0("Plan", "viewer", func(e everything, c context.Context) (api.PlanPreview, error) { return e.Plan(c, api.WhatIf{}) }),
	q1("Plan what if", "viewer", everything.Plan),
	q2("Explain", "viewer", everything.Explain),
	q2("LabelNode", "key-full", everything.LabelNode),
	q2("LabelDisk", "key-full", everything.LabelDisk),
	q2("SetReservoir", "key-full", everything.SetReservoir),
	q2("NoteNode", "key-full", everything.NoteNode),
	q2("NoteMachine", "key-full", everything.NoteMachine),
	q0("Disks", "viewer", everything.Disks),
	q1("ChangePassword", "viewer", none(everything.ChangePassword)),
}

// TestClientMatchesService calls every method in-process and over HTTP, and expects the
// same results, errors and service calls.
func TestNearAndFar(t *testing.T) {
	f := new(fake)
	_, far, _ := serve(t, f)
	for _, q := range questions {
		t.Run(q.name, func(t *testing.T) {
			nearly, nearErr := q.ask(t.Context(), session{f: f})
			nearCalls := f.asked()
			farly, farErr := q.ask(t.Context(), far.WithToken(q.token))
			farCalls := f.asked()
			if diff := cmp.Diff(nearCalls, farCalls); diff != "" {
				t.Errorf("service calls differ (-direct +http):\n%s", diff)
			}
			if diff := cmp.Diff(nearly, farly); diff != "" {
				t.Errorf("results differ (-direct +http):\n%s", diff)
			}
			if diff := cmp.Diff(problemIn(nearErr), problemIn(farErr)); diff != "" || (nearErr == nil) != (farErr == nil) {
				t.Errorf("direct error %v, HTTP error %v\n%s", nearErr, farErr, diff)
			}
		})
	}
}

// TestProblemsRoundTrip sends every kind of problem through every method.
func TestProblemsTravelWhole(t *testing.T) {
	conflict := api.Problemf(api.CodeConflict, "registration u is setting_up")
	conflict.State, conflict.Allowed = "setting_up", []string{"disable"}
	later := api.Problemf(api.CodeTooMany, "too many guesses")
	later.RetryAfter = 9
	invalid := api.Invalid("hostname", "is not a host name")
	f := new(fake)
	_, far, _ := serve(t, f)
	for _, p := range []*api.Problem{conflict, later, invalid, api.Problemf(api.CodeForbidden, "no")} {
		f.fail = p
		for _, q := range questions {
			_, err := q.ask(t.Context(), far.WithToken(q.token))
			want := p
			if strings.HasPrefix(q.name, "HasBlob") { // HEAD has no body
				want = nil
				if err == nil || problemIn(err).Status != p.Status {
					t.Errorf("%s: %v, want status %d", q.name, err, p.Status)
				}
			}
			if want != nil && !reflect.DeepEqual(problemIn(err), want) {
				t.Errorf("%s: got %#v, want %#v", q.name, problemIn(err), want)
			}
		}
	}
}

func problemIn(err error) *api.Problem {
	var p *api.Problem
	errors.As(err, &p)
	return p
}

// TestClientCallsOperations checks that the client calls only documented operations,
// and all of those meant for programs.
func TestClientCallsOperations(t *testing.T) {
	f := new(fake)
	srv, far, _ := serve(t, f)
	spec := documented(t)
	mux := http.NewServeMux()
	for _, o := range spec {
		mux.HandleFunc(o, func(http.ResponseWriter, *http.Request) {})
	}
	called := map[string]bool{}
	inner := srv.Config.Handler
	srv.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, pattern := mux.Handler(r)
		if pattern == "" {
			t.Errorf("the client calls %s %s, which is not a documented operation", r.Method, r.URL.Path)
		}
		called[pattern] = true
		inner.ServeHTTP(w, r)
	})
	for _, q := range questions {
		if _, err := q.ask(t.Context(), far.WithToken(q.token)); err != nil && !strings.Contains(q.name, "absent") {
			t.Errorf("%s: %v", q.name, err)
		}
	}
	for _, o := range []string{"GET /healthz", "GET /readyz", "GET /openapi.json", "DELETE /v1/boot-records/{mac}"} {
		called[o] = true // for monitoring and humans
	}
	for _, o := range spec {
		if !called[o] {
			t.Errorf("no method of the client calls %s", o)
		}
	}
}
