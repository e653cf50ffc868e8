//! Images that are missing, slow to pull, or unusable.

use std::io::Write as _;
use std::time::Duration;

use embermesh_engine::docker::{DockerEngineConfig, Pull};
use embermesh_engine::{ContainerSpec, Engine, EngineError, Guards};

use super::Case;
use crate::bench::{Bench, start, until};
use crate::fixture::{cases, refused};
use crate::full_engine::{self, Fails};
use crate::registry::Registry;

cases![
    an_image_that_does_not_exist_is_named_with_what_to_try,
    a_missing_image_is_pulled_once_and_used_by_all_who_wait,
    a_new_revision_resolves_its_tag_once_and_starts_although_the_registry_fails,
    a_guarded_action_runs_a_pulled_image_but_none_that_merely_lies_in_the_engine,
    images_that_are_slow_to_come_leave_a_place_to_other_starts,
    a_removed_image_is_made_again_and_a_full_image_store_is_told,
    an_image_without_a_runtime_is_told_as_that,
];

async fn an_image_that_does_not_exist_is_named_with_what_to_try(bench: &Bench) {
    let image = "127.0.0.1:1/nobody/has-this:9".to_owned();
    let spec = || bench.of_image(&bench.id, &image);
    let why = bench.refusal(spec()).await;
    assert!(why.contains(&image) && why.contains("docker pull"), "{why}");
    let never = bench.other(|config| config.pull = Pull::Never).await.unwrap();
    let why = refused(start(&never, spec()).await);
    assert!(why.contains(&image) && why.contains("docker.pull is `never`"), "{why}");
    never.shutdown().await;
    // A local image is used without contacting a registry, except with `Pull::Always`.
    let always = bench.other(|config| config.pull = Pull::Always).await.unwrap();
    let why = refused(start(&always, bench.stock("serves")).await);
    assert!(why.contains("can't be pulled"), "{why}");
    always.shutdown().await;
}

async fn a_missing_image_is_pulled_once_and_used_by_all_who_wait(bench: &Bench) {
    let registry = Registry::start(&["/embermesh", "__stock", "serves"]).await;
    let spec = |id: &str| bench.of_image(id, &registry.image());
    let (first, second) = tokio::join!(start(&bench.engine, spec(&bench.id)), start(&bench.engine, spec("n1-1-9")));
    first.and(second).unwrap();
    bench.echo().await;
    assert_eq!(registry.layers_served(), 1);
    bench.engine.remove("n1-1-9").await.unwrap();
    // The image is local now, so only `Pull::Always` contacts the registry again.
    let asked = registry.manifests_served();
    start(&bench.engine, spec("n1-1-9")).await.unwrap();
    assert_eq!(registry.manifests_served(), asked);
    let always = bench.other(|config| config.pull = Pull::Always).await.unwrap();
    start(&always, spec("n1-1-8")).await.unwrap();
    always.shutdown().await;
    assert!(registry.manifests_served() > asked && registry.layers_served() == 1);
    bench.engine.shutdown().await;
    bench.remove_image(&registry.image()).await;
}

async fn a_new_revision_resolves_its_tag_once_and_starts_although_the_registry_fails(bench: &Bench) {
    let registry = Registry::start(&["/embermesh", "__stock", "serves"]).await;
    let asks_registry = async |engine, revision: &str| {
        let before = registry.asked();
        let spec = ContainerSpec { revision: revision.to_owned(), ..bench.of_image(&bench.id, &registry.image()) };
        start(engine, spec).await.unwrap();
        Engine::remove(engine, &bench.id).await.unwrap();
        registry.asked() > before
    };
    for (revision, asks) in [("1@n1", true), ("2@n1", true), ("2@n1", false)] {
        assert_eq!(asks_registry(&bench.engine, revision).await, asks, "{revision}");
    }
    let never = bench.other(|config| config.pull = Pull::Never).await.unwrap();
    assert!(!asks_registry(&never, "3@n1").await);
    never.shutdown().await;
    registry.hold(true);
    let impatient = bench.other(|config| config.pull_timeout = Duration::from_millis(100)).await.unwrap();
    asks_registry(&impatient, "3@n1").await;
    impatient.shutdown().await;
    bench.remove_image(&registry.image()).await;
}

async fn a_guarded_action_runs_a_pulled_image_but_none_that_merely_lies_in_the_engine(bench: &Bench) {
    let guards = Guards { pulled_image: true, function_network: true, ..bench.spec().guards };
    let why = bench.refusal(ContainerSpec { guards, ..bench.stock("serves") }).await;
    assert!(why.contains("docker.local_images"), "{why}");
    let registry = Registry::start(&["/embermesh", "__stock", "serves"]).await;
    start(&bench.engine, ContainerSpec { guards, ..bench.of_image("n1-1-8", &registry.image()) }).await.unwrap();
    bench.engine.shutdown().await;
    bench.remove_image(&registry.image()).await;
}

async fn images_that_are_slow_to_come_leave_a_place_to_other_starts(bench: &Bench) {
    let registry = Registry::start(&["/embermesh", "__stock", "serves"]).await;
    registry.hold(true);
    let engine = bench.other(|config| config.parallel_starts = 2).await.unwrap();
    let (slow, ()) = tokio::join!(start(&engine, bench.of_image("n1-1-8", &registry.image())), async {
        let asked = || async { registry.asked() > 0 };
        until("it is being pulled", asked).await;
        let outcome = start(&engine, bench.of_image("n1-1-9", &registry.other_image())).await;
        let Err(EngineError::Busy(why)) = outcome else { panic!("not put off: {outcome:?}") };
        assert!(why.contains(&registry.other_image()) && why.contains("wait for an image"), "{why}");
        start(&engine, bench.spec()).await.unwrap();
        registry.hold(false);
    });
    slow.unwrap();
    start(&engine, bench.of_image("n1-1-9", &registry.other_image())).await.unwrap();
    engine.shutdown().await;
    for image in [registry.image(), registry.other_image()] {
        bench.remove_image(&image).await;
    }
}

async fn a_removed_image_is_made_again_and_a_full_image_store_is_told(bench: &Bench) {
    // Use a different binary, so that no other case builds or uses the same image.
    let binary = bench.folder.path().join("program");
    std::fs::copy("/proc/self/exe", &binary).unwrap();
    std::fs::File::options().append(true).open(&binary).unwrap().write_all(b"another").unwrap();
    let starts = async || {
        let engine = bench.other(|config| config.binary = binary.clone()).await.unwrap();
        start(&engine, bench.spec()).await.unwrap();
        let image = bench.inspect().await.config.unwrap().image.unwrap();
        engine.shutdown().await;
        bench.remove_image(&image).await;
        image
    };
    let image = starts().await;
    for mode in [Fails::AtOnce, Fails::Midway] {
        let socket = bench.folder.path().join(format!("{mode:?}.sock"));
        let _full = full_engine::serve(&socket, mode);
        let without_room = |config: &mut DockerEngineConfig| {
            config.binary = binary.clone();
            config.socket = socket.clone();
        };
        let engine = bench.other(without_room).await.unwrap();
        let why = refused(start(&engine, bench.spec()).await);
        let full = "the Docker engine refused: write /var/lib/docker/tmp/x: no space left on device";
        assert!(why.contains(&image) && why.contains(full), "{mode:?}: {why}");
        engine.remove(&bench.id).await.unwrap();
        // The full image store is also reported for an image that has to be pulled.
        let missing = bench.of_image(&bench.id, "nobody/has-this:9");
        let why = refused(start(&engine, missing).await);
        assert!(why.contains("nobody/has-this:9") && why.contains(full), "{mode:?}: {why}");
        engine.shutdown().await;
    }
    assert_eq!(starts().await, image);
}

async fn an_image_without_a_runtime_is_told_as_that(bench: &Bench) {
    let engine = bench.other(|config| config.images.native = Some(bench.image("empty"))).await.unwrap();
    let why = refused(start(&engine, bench.spec()).await);
    engine.shutdown().await;
    assert!(why.contains(&bench.image("empty")) && why.contains("no Embermesh runtime"), "{why}");
    // An image that the action names only needs to have a command.
    let why = bench.refusal(bench.stock("empty")).await;
    assert!(why.contains(&bench.image("empty")) && why.contains("ommand"), "{why}");
}
