use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use super::testing::Accident;
use super::*;

const LOSS: &str = "the numbers are lost";

struct Fixture {
    directory: TempDir,
    durability: Durability,
    damaged: DamagedFiles,
}

impl Fixture {
    fn new(durability: Durability) -> Self {
        Self { directory: tempfile::tempdir().unwrap(), durability, damaged: DamagedFiles::default() }
    }

    /// The file contains `[1,2]`.
    async fn saved(durability: Durability) -> Self {
        let mut fixture = Self::new(durability);
        fixture.restart().0.save(&vec![1, 2]).await.unwrap();
        fixture
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.directory.path().join(format!("state/numbers.json{suffix}"))
    }

    fn text(&self, suffix: &str) -> String {
        fs::read_to_string(self.path(suffix)).unwrap()
    }

    fn restart(&mut self) -> (StateFile<Vec<u32>>, Stored<Vec<u32>>) {
        self.damaged = DamagedFiles::default();
        StateFile::open(self.path(""), Options::new(self.durability, LOSS), &self.damaged)
    }
}

#[test]
fn file_that_never_existed_is_missing_and_not_reported() {
    let mut fixture = Fixture::new(Durability::WithSpare);

    let (file, stored) = fixture.restart();

    assert!(matches!(stored, Stored::Missing) && !file.is_outdated());
    assert_eq!(fixture.damaged.list(), []);
}

#[tokio::test]
async fn spare_restores_the_file_and_the_report_lasts_until_the_copy_is_deleted() {
    for accident in Accident::ALL {
        let mut fixture = Fixture::saved(Durability::WithSpare).await;
        accident.hit(&fixture.path(""));
        let report = DamagedFile { path: fixture.path(""), copies: vec![fixture.path(".damaged")], loss: None };

        for _ in 0..2 {
            assert!(matches!(fixture.restart().1, Stored::Found(numbers) if numbers == [1, 2]), "{accident:?}");
            assert_eq!(fixture.text(""), "[1,2]");
            assert_eq!(fixture.damaged.list(), std::slice::from_ref(&report));
        }

        fs::remove_file(fixture.path(".damaged")).unwrap();
        assert_eq!(fixture.damaged.list(), []);
    }
}

#[tokio::test]
async fn lost_content_stays_damaged_across_restarts_until_it_is_saved() {
    for accident in Accident::DAMAGING {
        let mut fixture = Fixture::saved(Durability::WithSpare).await;
        accident.hit_with_spare(&fixture.path(""));
        assert!(matches!(fixture.restart().1, Stored::Damaged(_)), "{accident:?}");

        let (mut file, stored) = fixture.restart();
        assert!(matches!(stored, Stored::Damaged(_)) && file.is_outdated());
        file.save(&vec![3]).await.unwrap();

        let copies = vec![fixture.path(".damaged"), fixture.path(".damaged.2")];
        assert_eq!(fixture.damaged.list(), [DamagedFile { path: fixture.path(""), copies, loss: Some(LOSS.into()) }]);
        assert!(matches!(fixture.restart().1, Stored::Found(numbers) if numbers == [3]));
    }
}

#[tokio::test]
async fn later_damage_does_not_replace_an_earlier_copy() {
    let mut fixture = Fixture::saved(Durability::Synced).await;

    for text in ["first", "second"] {
        fs::write(fixture.path(""), text).unwrap();
        fixture.restart().0.save(&vec![]).await.unwrap();
    }

    assert_eq!([fixture.text(".damaged"), fixture.text(".damaged.2")], ["first", "second"]);
}

#[tokio::test]
async fn file_that_cannot_be_moved_aside_is_reported_and_not_overwritten() {
    // The name leaves room for `.new`, but not for `.damaged`.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("n".repeat(249));
    fs::write(&path, "[1,").unwrap();
    let damaged = DamagedFiles::default();

    let (mut file, _) = StateFile::open(path.clone(), Options::new(Durability::Synced, LOSS), &damaged);

    assert!(file.save(&vec![3]).await.is_err());
    assert_eq!(fs::read(&path).unwrap(), b"[1,");
    assert_eq!(damaged.list(), [DamagedFile { path, copies: Vec::new(), loss: Some(LOSS.into()) }]);
}

#[tokio::test]
async fn start_replaces_a_spare_that_an_older_version_has_left_behind() {
    let mut fixture = Fixture::saved(Durability::WithSpare).await;
    fs::write(fixture.path(""), "[3]").unwrap();

    drop(fixture.restart());

    assert_eq!(fixture.text(".spare"), "[3]");
    assert_eq!(fs::metadata(fixture.path(".spare")).unwrap().permissions().mode() & 0o777, atomic_file::PRIVATE);
    assert_eq!(fixture.damaged.list(), []);
}

#[tokio::test]
async fn failed_write_is_repeated_and_an_unchanged_value_is_not() {
    for blocked in [".new", ".spare.new"] {
        let mut fixture = Fixture::saved(Durability::WithSpare).await;
        let (mut file, _) = fixture.restart();

        // A directory in place of the draft makes each write fail.
        fs::create_dir(fixture.path(blocked)).unwrap();
        file.save(&vec![1, 2]).await.unwrap();
        assert!(file.save(&vec![3]).await.is_err() && file.is_outdated());
        assert!(!fixture.path(".spare").exists() || fixture.text(".spare") == fixture.text(""));

        fs::remove_dir(fixture.path(blocked)).unwrap();
        file.save(&vec![3]).await.unwrap();
        assert_eq!([fixture.text(""), fixture.text(".spare")], ["[3]", "[3]"]);
        assert!(!file.is_outdated());
    }
}

#[tokio::test]
async fn peek_reads_the_spare_and_changes_nothing() {
    let fixture = Fixture::saved(Durability::WithSpare).await;
    Accident::Truncated.hit(&fixture.path(""));

    assert!(matches!(StateFile::<Vec<u32>>::peek(&fixture.path("")), Stored::Found(numbers) if numbers == [1, 2]));
    assert_eq!(fixture.text(""), "[1");
}
