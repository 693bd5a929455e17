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
type allServices interface {
	api.Fleet
	api.BooterService
	api.AgentService
	api.LinkService
	api.ReplicaLinkService
	api.OperatorService
	api.SSOService
}

// A methodCall invokes one method with fully populated arguments, using a token that is
// allowed to.
type methodCall struct {
	name, token string
	invoke      func(ctx context.Context, e allServices) (any, error)
}

func call0[T any](name, token string, f func(e allServices, c context.Context) (T, error)) methodCall {
	return methodCall{name, token, func(c context.Context, e allServices) (any, error) { return f(e, c) }}
}

func call1[A, T any](name, token string, f func(e allServices, c context.Context, a A) (T, error)) methodCall {
	return call0(name, token, func(e allServices, c context.Context) (T, error) { return f(e, c, filled[A]()) })
}

func call2[A, B, T any](name, token string, f func(e allServices, c context.Context, a A, b B) (T, error)) methodCall {
	return call0(name, token, func(e allServices, c context.Context) (T, error) { return f(e, c, filled[A](), filled[B]()) })
}

// callList lists with every field of the filter set to a value that the API accepts.
func callList[F, T any](name, token string, list func(allServices, context.Context, F) (api.Page[T], error)) methodCall {
	filter := filled[F]()
	v := reflect.ValueOf(&filter).Elem()
	for _, field := range reflect.VisibleFields(v.Type()) {
		if first, _, isEnum := strings.Cut(field.Tag.Get("enum"), ","); isEnum {
			v.FieldByIndex(field.Index).SetString(first)
		} else if field.Name == "Wait" {
			v.FieldByIndex(field.Index).SetInt(int64(2 * time.Second))
		}
	}
	return call0(name, token, func(e allServices, c context.Context) (api.Page[T], error) { return list(e, c, filter) })
}

func noResult[A any](f func(e allServices, c context.Context, a A) error) func(e allServices, c context.Context, a A) (any, error) {
	return func(e allServices, c context.Context, a A) (any, error) { return nil, f(e, c, a) }
}

func noResult2[A, B any](f func(e allServices, c context.Context, a A, b B) error) func(e allServices, c context.Context, a A, b B) (any, error) {
	return func(e allServices, c context.Context, a A, b B) (any, error) { return nil, f(e, c, a, b) }
}

const someDigest = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"

var methodCalls = []methodCall{
	callList("Registrations", "viewer", allServices.Registrations),
	call0("Registrations bare", "viewer", func(e allServices, c context.Context) (api.Page[api.Registration], error) {
		return e.Registrations(c, api.RegistrationFilter{})
	}),
	call1("Registration", "viewer", allServices.Registration),
	call0("Registration absent", "viewer", func(e allServices, c context.Context) (api.Registration, error) {
		return e.Registration(c, "absent/../?x=%2f#ü")
	}),
	call1("ApproveCode", "admin", allServices.ApproveCode),
	call2("PlanSetup", "viewer", allServices.PlanSetup),
	call2("ApproveSetup", "admin", allServices.ApproveSetup),
	call2("IssueTicket", "admin", allServices.IssueTicket),
	call0("TransitionRegistration", "admin", func(e allServices, c context.Context) (api.Registration, error) {
		return e.TransitionRegistration(c, "u", "cancel_setup")
	}),
	call1("DeleteRegistration", "admin", noResult(allServices.DeleteRegistration)),
	callList("BootRecords", "viewer", allServices.BootRecords),
	call0("BootRecord", "viewer", func(e allServices, c context.Context) (api.BootRecord, error) {
		return e.BootRecord(c, "52:54:00:00:00:01")
	}),
	call1("ExplainBoot", "viewer", allServices.ExplainBoot),
	call2("ReportTraces", "key-booter", noResult2(allServices.ReportTraces)),
	call2("SetBootRecord", "admin", allServices.SetBootRecord),
	call2("TransitionBootRecord", "admin", func(e allServices, c context.Context, m string, _ struct{}) (api.BootRecord, error) {
		return e.TransitionBootRecord(c, m, "decommission")
	}),
	call0("BootPolicy", "viewer", allServices.BootPolicy),
	call1("SetBootPolicy", "admin", allServices.SetBootPolicy),
	call0("SetBootPolicy empty", "admin", func(e allServices, c context.Context) (api.BootPolicy, error) {
		return e.SetBootPolicy(c, api.BootPolicy{})
	}),
	callList("Nodes", "viewer", allServices.Nodes),
	callList("Images", "viewer", allServices.Images),
	call1("Image", "viewer", allServices.Image),
	call0("ImageByDigest", "key-booter", func(e allServices, c context.Context) (api.Image, error) {
		return e.ImageByDigest(c, someDigest)
	}),
	call1("HasBlob", "admin", allServices.HasBlob),
	call0("HasBlob absent", "admin", func(e allServices, c context.Context) (bool, error) { return e.HasBlob(c, "absent") }),
	call0("PutBlob", "admin", func(e allServices, c context.Context) (any, error) {
		return nil, e.PutBlob(c, someDigest, int64(len(blobText)), strings.NewReader(blobText))
	}),
	call0("Blob", "key-booter", func(e allServices, c context.Context) (string, error) {
		r, err := e.Blob(c, someDigest)
		if err != nil {
			return "", err
		}
		b, err := io.ReadAll(r)
		return string(b), errors.Join(err, r.Close())
	}),
	call1("AddImage", "admin", allServices.AddImage),
	call1("RemoveImage", "admin", noResult(allServices.RemoveImage)),
	callList("Keys", "viewer", allServices.Keys),
	call1("CreateKey", "admin", allServices.CreateKey),
	call0("CAStatus", "viewer", allServices.CAStatus),
	call0("RotateCA", "admin", allServices.RotateCA),
	call1("RetireCA", "admin", allServices.RetireCA),
	call1("RevokeKey", "admin", noResult(allServices.RevokeKey)),
	callList("Audit", "key-audit_only", allServices.Audit),
	call0("VerifyAudit", "key-audit_only", allServices.VerifyAudit),
	call0("AuditCheckpoint", "key-audit_only", allServices.AuditCheckpoint),
	call0("Replicas", "viewer", allServices.Replicas),
	call0("Booters", "viewer", allServices.Booters),
	call1("RemoveBooter", "admin", noResult(allServices.RemoveBooter)),
	callList("Machines", "viewer", allServices.Machines),
	call1("Machine", "viewer", allServices.Machine),
	call1("TransitionMachine", "admin", func(e allServices, c context.Context, id string) (api.Machine, error) {
		return e.TransitionMachine(c, id, "move_nic")
	}),
	callList("SharedIdentities", "viewer", allServices.SharedIdentities),
	call1("AddSharedIdentity", "admin", allServices.AddSharedIdentity),
	call0("RemoveSharedIdentity", "admin", func(e allServices, c context.Context) (any, error) {
		return nil, e.RemoveSharedIdentity(c, api.SharedMAC, "00:50:b6")
	}),
	call0("NetworkUsage", "viewer", allServices.NetworkUsage),
	call0("DiscoveryQuotas", "viewer", allServices.DiscoveryQuotas),
	call0("Version", "", allServices.Version),
	call0("Feed", "key-booter", func(e allServices, c context.Context) (api.BooterFeed, error) {
		return e.Feed(c, "b1", 42, time.Second)
	}),
	call2("ReportSightings", "key-booter", allServices.ReportSightings),
	call0("ReportSightings none", "key-booter", func(e allServices, c context.Context) ([]api.BootRecord, error) {
		return e.ReportSightings(c, "b1", nil)
	}),
	call1("ReportBooter", "key-booter", noResult(allServices.ReportBooter)),
	call0("ReportBooter bare", "key-booter", func(e allServices, c context.Context) (any, error) {
		return nil, e.ReportBooter(c, api.BooterStatus{Booter: "b1"})
	}),
	call1("Announce", "key-ur_enroll", allServices.Announce),
	call2("Survey", "key-ur_enroll", noResult2(allServices.Survey)),
	call2("SessionChanged", "key-ur_enroll", noResult2(allServices.SessionChanged)),
	call2("TakeBundle", "key-booter", allServices.TakeBundle),
	call2("SetupComplete", "key-booter", noResult2(allServices.SetupComplete)),
	call2("SetupFailed", "key-booter", noResult2(allServices.SetupFailed)),
	call1("Register", "", allServices.Register),
	call0("RegisterStatus", "", func(e allServices, c context.Context) (api.RegisterStatus, error) {
		return e.RegisterStatus(c, "0123456789abcdef0123456789abcdef", 3*time.Second)
	}),
	call0("Window", "viewer", func(e allServices, c context.Context) (api.Window, error) {
		return e.Window(c, api.EnrollmentWindow)
	}),
	call0("Window auto-approve", "viewer", func(e allServices, c context.Context) (api.Window, error) {
		return e.Window(c, api.AutoApproveWindow)
	}),
	call1("OpenWindow", "admin", func(e allServices, c context.Context, n api.OpenWindowRequest) (api.Window, error) {
		return e.OpenWindow(c, api.AutoApproveWindow, n)
	}),
	call0("OpenWindow enrollment", "admin", func(e allServices, c context.Context) (api.Window, error) {
		return e.OpenWindow(c, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 5})
	}),
	call0("CloseWindow", "admin", func(e allServices, c context.Context) (any, error) {
		return nil, e.CloseWindow(c, api.AutoApproveWindow)
	}),
	call0("CloseWindow enrollment", "admin", func(e allServices, c context.Context) (any, error) {
		return nil, e.CloseWindow(c, api.EnrollmentWindow)
	}),
	callList("EnrollmentTokens", "viewer", allServices.EnrollmentTokens),
	call1("IssueEnrollmentToken", "admin", allServices.IssueEnrollmentToken),
	call1("RevokeEnrollmentToken", "admin", noResult(allServices.RevokeEnrollmentToken)),
	call1("Enroll", "", allServices.Enroll),
	call1("Refresh", "key-agent", allServices.Refresh),
	call1("Heartbeat", "key-agent", allServices.Heartbeat),
	call1("Login", "", allServices.Login),
	call0("Operators", "admin", allServices.Operators),
	call1("CreateOperator", "admin", allServices.CreateOperator),
	call1("Node", "viewer", allServices.Node),
	call2("Declare", "key-full", allServices.Declare),
	call1("Declaration", "viewer", allServices.Declaration),
	call2("ResolveConflict", "key-full", allServices.ResolveConflict),
	call1("NodeBriefing", "viewer", allServices.NodeBriefing),
	call1("AddProvider", "admin", allServices.AddProvider),
	call0("Providers", "viewer", allServices.Providers),
	call2("SetProviderRoles", "admin", allServices.SetProviderRoles),
	call1("RemoveProvider", "admin", noResult(allServices.RemoveProvider)),
	call2("SetSecret", "key-full", allServices.SetSecret),
	callList("Secrets", "viewer", allServices.Secrets),
	call1("RemoveSecret", "key-full", noResult(allServices.RemoveSecret)),
	call2("GrantNode", "key-full", allServices.GrantNode),
	callList("Claims", "viewer", allServices.Claims),
	call0("Claim", "viewer", func(e allServices, c context.Context) (api.Claim, error) {
		return e.Claim(c, "c", api.ClaimWait{Unless: api.ClaimHeld, Wait: 7e9})
	}),
	call1("AddClaim", "key-full", allServices.AddClaim),
	call2("RenewClaim", "key-full", allServices.RenewClaim),
	call1("ReleaseClaim", "key-full", allServices.ReleaseClaim),
	call2("BreakClaim", "admin", allServices.BreakClaim),
	call1("NodeGrants", "viewer", allServices.NodeGrants),
	call0("RevokeGrant", "key-full", func(e allServices, c context.Context) (api.Grant, error) { return e.RevokeGrant(c, "n", "db") }),
	call1("NodeReport", "viewer", allServices.NodeReport),
	call0("SendCommand", "key-full", func(e allServices, c context.Context) (api.NodeCommand, error) {
		return e.SendCommand(c, "n", api.CommandRekey)
	}),
	call1("NodeOwned", "viewer", allServices.NodeOwned),
	call1("NodeProfile", "viewer", allServices.NodeProfile),
	call1("NodeHealth", "viewer", allServices.NodeHealth),
	call1("LinkCertificate", "key-agent", allServices.LinkCertificate),
	call1("LinkNext", "node", allServices.LinkNext),
	call1("LinkReport", "node", noResult(allServices.LinkReport)),
	call1("LinkProfile", "node", noResult(allServices.LinkProfile)),
	call1("SetLinkOwned", "node", noResult(allServices.SetLinkOwned)),
	call1("SetLinkHealth", "node", noResult(allServices.SetLinkHealth)),
	call0("LinkOwned", "node", allServices.LinkOwned),
	call0("LinkKey", "node", allServices.LinkKey),
	call0("TransitionNode", "key-full", func(e allServices, c context.Context) (api.Node, error) {
		return e.TransitionNode(c, "n", "graceful_remove")
	}),
	call2("ExpungeNode", "admin", allServices.ExpungeNode),
	call2("FenceNode", "admin", allServices.FenceNode),
	call1("ConfirmStopped", "", allServices.ConfirmStopped),
	call1("AcknowledgeForeign", "admin", allServices.AcknowledgeForeign),
	call0("TransitionDisk", "admin", func(e allServices, c context.Context) (api.NodeDisk, error) {
		return e.TransitionDisk(c, "d", "remove_disk")
	}),
	call0("TransitionDisk keep", "admin", func(e allServices, c context.Context) (api.NodeDisk, error) {
		return e.TransitionDisk(c, "d", "keep_disk")
	}),
	call2("ExpungeDisk", "admin", allServices.ExpungeDisk),
	call2("ReplaceDisk", "admin", allServices.ReplaceDisk),
	call2("PlanErasure", "viewer", allServices.PlanErasure),
	call2("EraseDisk", "admin", allServices.EraseDisk),
	callList("Erasures", "viewer", allServices.Erasures),
	call1("Erasure", "viewer", allServices.Erasure),
	call2("CancelErasure", "admin", allServices.CancelErasure),
	call1("ErasureCertificate", "viewer", allServices.ErasureCertificate),
	call1("PlanMachineErasure", "viewer", allServices.PlanMachineErasure),
	call2("EraseMachine", "admin", allServices.EraseMachine),
	call2("RegisterErasureKey", "key-booter", allServices.RegisterErasureKey),
	call1("ReportMachineErasure", "", allServices.ReportMachineErasure),
	call1("LinkErasure", "node", allServices.LinkErasure),
	call0("Readmit", "admin", func(e allServices, c context.Context) (api.Registration, error) {
		return e.TransitionRegistration(c, "u", "readmit")
	}),
	call2("SetRootPassword", "admin", allServices.SetRootPassword),
	call1("ClearRootPassword", "admin", noResult(allServices.ClearRootPassword)),
	call2("TakeRootPassword", "key-booter", allServices.TakeRootPassword),
	call0("PowerStates", "viewer", func(e allServices, c context.Context) (api.Page[api.MachinePower], error) {
		return e.PowerStates(c, api.PowerFilter{Paging: api.Paging{After: "9", Limit: 5}})
	}),
	call1("MachinePower", "viewer", allServices.MachinePower),
	call1("ReadPower", "viewer", allServices.ReadPower),
	call1("RequestPower", "key-full", allServices.RequestPower),
	call2("SetOwnership", "admin", allServices.SetOwnership),
	call1("ProbeBMC", "admin", allServices.ProbeBMC),
	call2("ConfirmBMC", "admin", allServices.ConfirmBMC),
	call1("RemoveBMC", "admin", noResult(allServices.RemoveBMC)),
	call0("Webhooks", "viewer", allServices.Webhooks),
	call1("Webhook", "viewer", allServices.Webhook),
	call1("AddWebhook", "admin", allServices.AddWebhook),
	call1("RemoveWebhook", "admin", noResult(allServices.RemoveWebhook)),
	call1("TestWebhook", "admin", allServices.TestWebhook),
	call0("WebhookDeliveries", "viewer", func(e allServices, c context.Context) (api.Page[api.WebhookDelivery], error) {
		return e.WebhookDeliveries(c, api.WebhookDeliveryFilter{Webhook: "w", State: api.DeliveryFailed, Paging: api.Paging{After: "9", Limit: 5}})
	}),
	call2("WebhookDelivery", "viewer", allServices.WebhookDelivery),
	call2("RedeliverWebhook", "admin", allServices.RedeliverWebhook),
	call2("RotateKey", "admin", allServices.RotateKey),
	call2("ChangeOperator", "admin", allServices.ChangeOperator),
	call1("RemoveOperator", "admin", noResult(allServices.RemoveOperator)),
	call0("AddModule", "key-full", func(e allServices, c context.Context) (api.ModuleVersion, error) {
		m := filled[module.Module]()
		return e.AddModule(c, api.AddModuleRequest{Module: m, StoreOnly: true, Confirm: []string{"a", "b"}})
	}),
	call0("AddModule small", "admin", func(e allServices, c context.Context) (api.ModuleVersion, error) {
		return e.AddModule(c, api.AddModuleRequest{Module: module.Module{Name: "m", Place: module.Rule{EachNode: true}, Resources: []resource.Resource{}}})
	}),
	callList("Modules", "viewer", allServices.Modules),
	callList("ModuleVersions", "viewer", allServices.ModuleVersions),
	call0("SetDesiredVersion", "admin", func(e allServices, c context.Context) (api.ModuleVersion, error) {
		return e.SetDesiredVersion(c, "m", 3, "m")
	}),
	call2("ReleaseData", "admin", allServices.ReleaseData),
	call0("RemoveModule", "admin", func(e allServices, c context.Context) (any, error) { return nil, e.RemoveModule(c, "m", "m", "n") }),
	call1("Apply", "key-full", allServices.Apply),
	call0("Export", "viewer", allServices.Export),
	callList("Blueprints", "viewer", allServices.Blueprints),
	call1("Blueprint", "viewer", allServices.Blueprint),
	call2("BlueprintDiff", "viewer", allServices.BlueprintDiff),
	call0("BlueprintDiff bare", "viewer", func(e allServices, c context.Context) (api.BlueprintDiff, error) {
		return e.BlueprintDiff(c, "", "target")
	}),
	call0("Target", "viewer", allServices.Target),
	call1("SetTarget", "admin", allServices.SetTarget),
	call1("SetPlanning", "admin", allServices.SetPlanning),
	call1("PruneBlueprints", "admin", allServices.PruneBlueprints),
	callList("Placements", "viewer", allServices.Placements),
	call1("Placement", "viewer", allServices.Placement),
	callList("HookCalls", "viewer", allServices.HookCalls),
	call0("FleetHealth", "viewer", allServices.FleetHealth),
	callList("Moves", "viewer", allServices.Moves),
	call1("RegistrationHistory", "viewer", allServices.RegistrationHistory),
	call0("Diagnose", "viewer", allServices.Diagnose),
	call1("FleetStatus", "viewer", allServices.FleetStatus),
	call0("MachineViews", "viewer", func(e allServices, c context.Context) (api.MachineViewPage, error) {
		return e.MachineViews(c, api.MachineViewFilter{Search: "0", Status: "s", Selector: "a=b,c=d", NeedsAttention: true, Sort: api.SortByRack, Descending: true, After: "a", Limit: 9})
	}),
	call1("MachineView", "viewer", allServices.MachineView),
	call2("DrainNode", "key-full", allServices.DrainNode),
	call1("RebootNodes", "key-full", allServices.RebootNodes),
	call1("ForceReboot", "key-full", allServices.ForceReboot),
	call2("RemoveNode", "key-full", allServices.RemoveNode),
	call2("ApproveMachine", "admin", allServices.ApproveMachine),
	call1("LinkHardware", "node", noResult(allServices.LinkHardware)),
	call0("NodeInventory", "viewer", func(e allServices, c context.Context) (api.Collection, error) { return e.NodeInventory(c, "n", 4) }),
	call1("NodeInventories", "viewer", allServices.NodeInventories),
	call0("DiffInventory", "viewer", func(e allServices, c context.Context) (api.HardwareDiff, error) {
		return e.DiffInventory(c, "n", 3, 4)
	}),
	callList("UnadoptedMachines", "viewer", allServices.UnadoptedMachines),
	callList("UnadoptedDisks", "viewer", allServices.UnadoptedDisks),
	call2("AdoptDisk", "key-full", allServices.AdoptDisk),
	call0("FirmwareMinimums", "viewer", allServices.FirmwareMinimums),
	call1("SetFirmwareMinimum", "key-full", allServices.SetFirmwareMinimum),
	call0("RemoveFirmwareMinimum", "key-full", func(e allServices, c context.Context) (any, error) {
		return nil, e.RemoveFirmwareMinimum(c, "a vendor", "a/part")
	}),
	callList("ExpectedMachines", "viewer", allServices.ExpectedMachines),
	call1("ImportMachines", "key-full", allServices.ImportMachines),
	call1("RemoveExpected", "key-full", noResult(allServices.RemoveExpected)),
	call0("Plan", "viewer", func(e allServices, c context.Context) (api.PlanPreview, error) { return e.Plan(c, api.WhatIf{}) }),
	call1("Plan what if", "viewer", allServices.Plan),
	call2("Explain", "viewer", allServices.Explain),
	callList("Rollouts", "viewer", allServices.Rollouts),
	call1("Rollout", "viewer", allServices.Rollout),
	call2("MovePlacement", "key-full", allServices.MovePlacement),
	call2("PauseRollout", "key-full", allServices.PauseRollout),
	call2("ResumeRollout", "key-full", allServices.ResumeRollout),
	call2("UndoRollout", "key-full", allServices.UndoRollout),
	call0("LoginMethods", "", allServices.LoginMethods),
	call1("StartSSOLogin", "", allServices.StartSSOLogin),
	call1("FinishSSOLogin", "", allServices.FinishSSOLogin),
	call1("NodeEndpoints", "viewer", allServices.NodeEndpoints),
	call0("Recovery", "viewer", allServices.Recovery),
	call0("ResumeFromRecovery", "admin", func(e allServices, c context.Context) (struct{}, error) { return struct{}{}, e.ResumeFromRecovery(c) }),
	call1("AcceptRollback", "admin", noResult(allServices.AcceptRollback)),
	call1("SetLinkDigests", "node", noResult(allServices.SetLinkDigests)),
	call1("QuorumStatus", "viewer", allServices.QuorumStatus),
	call1("SetQuorumPolicy", "admin", allServices.SetQuorumPolicy),
	call2("RotateQuorum", "admin", allServices.RotateQuorum),
	call2("AbortQuorumEpoch", "admin", allServices.AbortQuorumEpoch),
	call1("QuorumCertificate", "admin", allServices.QuorumCertificate),
	call1("LinkQuorum", "node", allServices.LinkQuorum),
	call0("Budget", "viewer", allServices.Budget),
	call1("SetBudget", "key-full", allServices.SetBudget),
	call2("LabelNode", "key-full", allServices.LabelNode),
	call2("LabelDisk", "key-full", allServices.LabelDisk),
	call1("LabelNodes", "key-full", allServices.LabelNodes),
	call1("LabelDisks", "key-full", allServices.LabelDisks),
	call2("SetReservoir", "key-full", allServices.SetReservoir),
	call2("RenameNode", "key-full", allServices.RenameNode),
	call2("NoteNode", "key-full", allServices.NoteNode),
	call2("NoteMachine", "key-full", allServices.NoteMachine),
	call0("CurrentOperator", "viewer", allServices.CurrentOperator),
	call0("Logout", "viewer", func(s allServices, c context.Context) (any, error) { return nil, s.Logout(c) }),
	callList("Disks", "viewer", allServices.Disks),
	call1("ChangePassword", "viewer", noResult(allServices.ChangePassword)),
}

// TestClientMatchesService calls every method in-process and over HTTP, and expects the
// same results, errors and service calls.
func TestClientMatchesService(t *testing.T) {
	f := new(fake)
	_, remote, _ := serve(t, f)
	for _, q := range methodCalls {
		t.Run(q.name, func(t *testing.T) {
			directResult, directErr := q.invoke(t.Context(), session{f: f})
			directCalls := f.takeCalls()
			httpResult, httpErr := q.invoke(t.Context(), remote.WithToken(q.token))
			httpCalls := f.takeCalls()
			if diff := cmp.Diff(directCalls, httpCalls); diff != "" {
				t.Errorf("service calls differ (-direct +http):\n%s", diff)
			}
			if diff := cmp.Diff(directResult, httpResult); diff != "" {
				t.Errorf("results differ (-direct +http):\n%s", diff)
			}
			if diff := cmp.Diff(problemIn(directErr), problemIn(httpErr)); diff != "" || (directErr == nil) != (httpErr == nil) {
				t.Errorf("direct error %v, HTTP error %v\n%s", directErr, httpErr, diff)
			}
		})
	}
}

// TestProblemsRoundTrip sends every kind of problem through every method.
func TestProblemsRoundTrip(t *testing.T) {
	conflict := api.Problemf(api.CodeConflict, "registration u is setting_up")
	conflict.State, conflict.Allowed = "setting_up", []string{"disable"}
	later := api.Problemf(api.CodeTooMany, "too many guesses")
	later.RetryAfter = 9
	invalid := api.Invalid("hostname", "is not a host name")
	f := new(fake)
	_, remote, _ := serve(t, f)
	for _, p := range []*api.Problem{conflict, later, invalid, api.Problemf(api.CodeForbidden, "no")} {
		f.fail = p
		for _, q := range methodCalls {
			_, err := q.invoke(t.Context(), remote.WithToken(q.token))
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
	srv, remote, _ := serve(t, f)
	spec := documentedOperations(t)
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
	for _, q := range methodCalls {
		if _, err := q.invoke(t.Context(), remote.WithToken(q.token)); err != nil && !strings.Contains(q.name, "absent") {
			t.Errorf("%s: %v", q.name, err)
		}
	}
	for _, o := range []string{"GET /healthz", "GET /readyz", "GET /openapi.json", "GET /metrics", "GET /v1/prometheus/targets", "DELETE /v1/boot-records/{mac}"} {
		called[o] = true // for monitoring and humans
	}
	for _, o := range spec {
		if !called[o] {
			t.Errorf("no method of the client calls %s", o)
		}
	}
}
