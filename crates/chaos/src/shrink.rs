//! Finds the parts that a failure needs.

/// Removes ever smaller chunks of `parts` while the rest still `fails`. Returns that rest, and the number of tries.
pub fn shrink<T: Clone, E>(
    mut parts: Vec<T>,
    most_tries: u32,
    mut fails: impl FnMut(&[T]) -> Result<bool, E>,
) -> Result<(Vec<T>, u32), E> {
    let (mut chunk, mut tries) = (parts.len().div_ceil(2), 0);
    while chunk > 0 && tries < most_tries {
        let (mut at, before) = (0, parts.len());
        while at < parts.len() && tries < most_tries {
            let end = (at + chunk).min(parts.len());
            let rest = [&parts[..at], &parts[end..]].concat();
            tries += 1;
            if fails(&rest)? { parts = rest } else { at = end }
        }
        chunk = if parts.len() < before { chunk.min(parts.len().div_ceil(2)) } else { chunk / 2 };
    }
    Ok((parts, tries))
}

#[test]
fn only_the_parts_that_a_failure_needs_are_left() {
    for needed in [vec![], vec![19], vec![3, 4, 11]] {
        let left = shrink((0..20).collect(), 100, |rest| Ok::<_, ()>(needed.iter().all(|part| rest.contains(part))));
        assert_eq!(left.map(|(parts, _)| parts), Ok(needed));
    }
}
