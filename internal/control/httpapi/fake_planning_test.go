package httpapi_test

import "muster.internal/api"

func (s session) AddModule(_ ctx, n api.AddModuleRequest) (api.ModuleVersion, error) {
	return fakeResult[api.ModuleVersion](s.f, "AddModule", n)
}
func (s session) Modules(_ ctx, f api.ModuleFilter) (api.Page[api.ModuleVersion], error) {
	return fakeResult[api.Page[api.ModuleVersion]](s.f, "Modules", f)
}
func (s session) ModuleVersions(_ ctx, f api.ModuleVersionFilter) (api.Page[api.ModuleVersion], error) {
	return fakeResult[api.Page[api.ModuleVersion]](s.f, "ModuleVersions", f)
}
func (s session) SetDesiredVersion(_ ctx, name string, version int64, confirm ...string) (api.ModuleVersion, error) {
	return fakeResult[api.ModuleVersion](s.f, "SetDesiredVersion", name, version, confirm)
}
func (s session) ReleaseData(_ ctx, name string, r api.ReleaseDataRequest) (api.ReleasedData, error) {
	return fakeResult[api.ReleasedData](s.f, "ReleaseData", name, r)
}
func (s session) RemoveModule(_ ctx, name string, confirm ...string) error {
	return s.f.recordCall("RemoveModule", name, confirm)
}
func (s session) Apply(_ ctx, r api.ApplyRequest) (api.ApplyResult, error) {
	return fakeResult[api.ApplyResult](s.f, "Apply", r)
}
func (s session) Export(ctx) (api.Configuration, error) {
	return fakeResult[api.Configuration](s.f, "Export")
}
func (s session) Blueprints(_ ctx, f api.BlueprintFilter) (api.Page[api.BlueprintEntry], error) {
	return fakeResult[api.Page[api.BlueprintEntry]](s.f, "Blueprints", f)
}
func (s session) Blueprint(_ ctx, ref string) (api.BlueprintDetail, error) {
	return fakeResult[api.BlueprintDetail](s.f, "Blueprint", ref)
}
func (s session) BlueprintDiff(_ ctx, from, to string) (api.BlueprintDiff, error) {
	return fakeResult[api.BlueprintDiff](s.f, "BlueprintDiff", from, to)
}
func (s session) Target(ctx) (api.BlueprintTarget, error) {
	return fakeResult[api.BlueprintTarget](s.f, "Target")
}
func (s session) SetTarget(_ ctx, n api.SetTargetRequest) (api.BlueprintEntry, error) {
	return fakeResult[api.BlueprintEntry](s.f, "SetTarget", n)
}
func (s session) SetPlanning(_ ctx, c api.PlanningChange) (api.BlueprintTarget, error) {
	return fakeResult[api.BlueprintTarget](s.f, "SetPlanning", c)
}
func (s session) PruneBlueprints(_ ctx, p api.BlueprintPrune) (api.BlueprintsPruned, error) {
	return fakeResult[api.BlueprintsPruned](s.f, "PruneBlueprints", p)
}
func (s session) Placements(_ ctx, f api.PlacementFilter) (api.Page[api.PlacementRecord], error) {
	return fakeResult[api.Page[api.PlacementRecord]](s.f, "Placements", f)
}
func (s session) Placement(_ ctx, id string) (api.PlacementDetail, error) {
	return fakeResult[api.PlacementDetail](s.f, "Placement", id)
}
func (s session) HookCalls(_ ctx, f api.HookFilter) (api.Page[api.HookCall], error) {
	return fakeResult[api.Page[api.HookCall]](s.f, "HookCalls", f)
}
func (s session) Plan(_ ctx, w api.WhatIf) (api.PlanPreview, error) {
	return fakeResult[api.PlanPreview](s.f, "Plan", w)
}
func (s session) Rollouts(_ ctx, f api.RolloutFilter) (api.Page[api.Rollout], error) {
	return fakeResult[api.Page[api.Rollout]](s.f, "Rollouts", f)
}
func (s session) Rollout(_ ctx, ref string) (api.RolloutDetail, error) {
	return fakeResult[api.RolloutDetail](s.f, "Rollout", ref)
}
func (s session) MovePlacement(_ ctx, id string, r api.MoveRequest) (api.PlacementDetail, error) {
	return fakeResult[api.PlacementDetail](s.f, "MovePlacement", id, r)
}

func (s session) PauseRollout(_ ctx, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return fakeResult[api.Rollout](s.f, "PauseRollout", ref, r)
}
func (s session) ResumeRollout(_ ctx, ref string, r api.ResumeRolloutRequest) (api.Rollout, error) {
	return fakeResult[api.Rollout](s.f, "ResumeRollout", ref, r)
}
func (s session) UndoRollout(_ ctx, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return fakeResult[api.Rollout](s.f, "UndoRollout", ref, r)
}
func (s session) NodeEndpoints(_ ctx, selector string) ([]api.NodeEndpoint, error) {
	return fakeResult[[]api.NodeEndpoint](s.f, "NodeEndpoints", selector)
}
func (s session) Budget(ctx) (api.BudgetStatus, error) {
	return fakeResult[api.BudgetStatus](s.f, "Budget")
}
func (s session) SetBudget(_ ctx, c api.BudgetChange) (api.Budget, error) {
	return fakeResult[api.Budget](s.f, "SetBudget", c)
}
func (s session) Explain(_ ctx, kind api.Subject, id string) (api.Explanation, error) {
	return fakeResult[api.Explanation](s.f, "Explain", kind, id)
}
func (s session) FleetHealth(ctx) (api.FleetHealth, error) {
	return fakeResult[api.FleetHealth](s.f, "FleetHealth")
}
func (s session) Moves(_ ctx, f api.MoveFilter) (api.Page[api.MoveRecord], error) {
	return fakeResult[api.Page[api.MoveRecord]](s.f, "Moves", f)
}
func (s session) RegistrationHistory(_ ctx, uuid string) ([]api.Period, error) {
	return fakeResult[[]api.Period](s.f, "RegistrationHistory", uuid)
}
func (s session) DrainNode(_ ctx, id string, o api.Override) (api.Node, error) {
	return fakeResult[api.Node](s.f, "DrainNode", id, o)
}

func (s session) RebootNodes(_ ctx, r api.RebootRequest) (api.Rollout, error) {
	return fakeResult[api.Rollout](s.f, "RebootNodes", r)
}

func (s session) ForceReboot(_ ctx, r api.ForceRebootRequest) (api.RebootImpact, error) {
	return fakeResult[api.RebootImpact](s.f, "ForceReboot", r)
}

func (s session) RemoveNode(_ ctx, id string, r api.RemoveNodeRequest) (api.Node, error) {
	return fakeResult[api.Node](s.f, "RemoveNode", id, r)
}
func (s session) LabelNodes(_ ctx, c api.BulkLabelChange) ([]api.Node, error) {
	return fakeResult[[]api.Node](s.f, "LabelNodes", c)
}
func (s session) LabelDisks(_ ctx, c api.BulkLabelChange) ([]api.NodeDisk, error) {
	return fakeResult[[]api.NodeDisk](s.f, "LabelDisks", c)
}

func (s session) QuorumStatus(_ ctx, f api.QuorumFilter) (api.QuorumStatus, error) {
	return fakeResult[api.QuorumStatus](s.f, "QuorumStatus", f)
}
func (s session) SetQuorumPolicy(_ ctx, c api.QuorumPolicyChange) (api.QuorumPolicy, error) {
	return fakeResult[api.QuorumPolicy](s.f, "SetQuorumPolicy", c)
}
func (s session) RotateQuorum(_ ctx, name string, r api.RotateQuorumRequest) (api.Quorum, error) {
	return fakeResult[api.Quorum](s.f, "RotateQuorum", name, r)
}
func (s session) AbortQuorumEpoch(_ ctx, name string, r api.AbortEpochRequest) (api.Quorum, error) {
	return fakeResult[api.Quorum](s.f, "AbortQuorumEpoch", name, r)
}
func (s session) QuorumCertificate(_ ctx, name string) (api.QuorumCertificate, error) {
	return fakeResult[api.QuorumCertificate](s.f, "QuorumCertificate", name)
}
func (s session) LinkQuorum(_ ctx, r api.QuorumReport) (api.QuorumAssignment, error) {
	return fakeResult[api.QuorumAssignment](s.f, "LinkQuorum", r)
}
