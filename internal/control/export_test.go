package control

import "context"

// GuardLoss lets a test separate the reading of the fleet from the transaction.
func (c *Control) GuardLoss(ctx context.Context, nodeIDs, diskIDs, abandon []string) (context.Context, error) {
	return c.guardLoss(ctx, nodeIDs, diskIDs, abandon)
}
