//! Journaled work whose owner has just gone silent.

use super::sequences::create_sequence;
use super::*;

#[test]
fn a_202_runs_elsewhere_if_the_owner_that_it_would_go_to_is_silent() {
    for (action, holds_lease) in [("step", true), ("step", false), ("twice", true), ("twice", false)] {
        with_mesh(40, move |mut mesh| {
            create_sequence(&mut mesh);
            assert_eq!(invoke(&mut mesh, N1, "step").owner(), "n1");
            mesh.pass(ADVERT).unwrap();
            // This also opens the connection, without which nothing would leave.
            assert_eq!(invoke(&mut mesh, N2, "step").owner(), "n1");
            if !holds_lease {
                let has_ended = |mesh: &World| slots_leased(mesh) == 0 && mesh.free_at(N2, N1) > 0;
                mesh.until("the lease has ended", PATIENCE, has_ended).unwrap();
            }
            mesh.isolate(N1, true);
            let id = accepted(&mut mesh, N2, action, 0);
            let record = stored(&mut mesh, N2, id);
            assert_eq!(record.response.status, ActivationStatus::Success, "{action}, {holds_lease}: {record:?}");
        });
    }
}
